"""Which character comes next? A model looks it up in 2,048, of which each rank holds a quarter."""

from pydoc_data.topics import topics  # Python's language reference, as text

import torch
from matplotlib import pyplot
from torch import Tensor, nn
from torch.nn.functional import cross_entropy, normalize

from collectives import Adapter, Exchange, Ring
from collectives.nn import ring_attention
from collectives.testing import simulate

TEXT = torch.tensor(list("".join(topics.values()).encode("ascii", "ignore")))


class Reader(nn.Module):
    def __init__(self, exchange: Exchange) -> None:
        super().__init__()
        self.exchange, self.character = exchange, nn.Embedding(128, 32)
        self.last_eight, self.guess = nn.Conv1d(32, 32, 8), nn.Linear(32, 128)

    def forward(self, text: Tensor) -> Tensor:
        character = self.character(text[None, None, :-1])
        recent = normalize(self.last_eight(character[0].mT), dim=1).mT[None]
        now, before, value = recent[:, :, 1:], recent[:, :, :-1], character[:, :, 8:]
        # Where did the last eight characters stand before, and what followed them there?
        followed = ring_attention(100 * now, before, value, self.exchange, is_causal=True)
        return cross_entropy(self.guess(now + followed)[0, 0], text[9:], reduction="none") / 0.6931


def train(adapter: Adapter) -> Reader:
    exchange = Exchange(Ring, adapter)
    torch.manual_seed(0)  # the same model on every rank
    model, length = Reader(exchange).double(), 2048 // exchange.size
    optimizer = torch.optim.AdamW(model.parameters(), 1e-2)
    for step in range(1, 61):
        start = 6007 * step % 400_000 + exchange.rank * length
        loss = model(TEXT[start : start + length + 9]).mean()
        optimizer.zero_grad()
        exchange.join(loss).backward()
        for p in model.parameters():  # as DistributedDataParallel does
            p.grad = exchange.all_reduce(p.grad, "mean")
        optimizer.step()
        if step % 10 == 0 and exchange.rank == 0:
            print(f"{exchange.size} rank(s), step {step}: {loss:.1f} bits a character on rank 0")
    return model


(alone,), (model, *_) = simulate(1, train), simulate(4, train)
torch.testing.assert_close(model.state_dict(), alone.state_dict(), rtol=0, atol=1e-9)
for length, label in (2048, "ring attention"), (512, "each rank by itself"):
    texts = TEXT[-24 * 2048 - 9 :].unfold(0, length + 9, length)  # no training here
    bits = torch.cat([alone(text).detach() for text in texts]).view(24, 16, 128).mean((0, 2))
    pyplot.plot(range(64, 2048, 128), bits, label=label)
pyplot.gca().set(xlabel="position", ylabel="bits a character", xticks=range(0, 2049, 512))
pyplot.figlegend(title="Unseen text, 512 characters on each rank", loc="upper center", ncols=2)
pyplot.savefig("long_context.png", dpi=120)
print("Four ranks trained the same weights as one process, to 1e-9. Picture: long_context.png")
