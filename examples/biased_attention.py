"""Write ring attention by hand, with an ALiBi-style distance penalty.

``ring_attention`` doesn't support an attention bias, dropout or arbitrary masks. This script
computes the online softmax in a loop over ``ring_pass`` instead, and checks the result on three
simulated ranks. It requires equal-length shards and, unlike ``ring_attention``, it saves every
rank's keys and values for backward.

    python examples/biased_attention.py
"""

import torch
from torch import Tensor
from torch.nn.functional import scaled_dot_product_attention
from torch.utils.checkpoint import checkpoint

from collectives import Adapter, Exchange, Ring
from collectives.testing import simulate


def biased_attention(
    q: Tensor, k: Tensor, v: Tensor, positions: Tensor, exchange: Exchange
) -> Tensor:
    """Attend to all ranks' keys. ``positions`` locates this rank's tokens in the full sequence."""

    def step(
        output: Tensor, lse: Tensor, k: Tensor, v: Tensor, key_positions: Tensor
    ) -> tuple[Tensor, Tensor]:
        scores = q @ k.mT / q.size(3) ** 0.5 - (positions[:, None] - key_positions).abs()
        new_lse = torch.cat([lse, scores], dim=3).logsumexp(3, keepdim=True)
        return output * (lse - new_lse).exp() + (scores - new_lse).exp() @ v, new_lse

    output = torch.zeros_like(q)
    lse = torch.full_like(q[..., :1], -torch.inf)  # The log-sum-exp of the scores so far.
    for _, block in exchange.ring_pass((k, v, positions)):
        output, lse = checkpoint(step, output, lse, *block, use_reentrant=False)
    return output


def check(sizes: list[int]) -> None:
    """Split a sequence into shards of the given lengths, and compare with a single process."""
    torch.manual_seed(0)
    q, k, v = torch.randn(3, 2, 4, sum(sizes), 8)  # (batch_size, num_heads, seq_len, head_dim)
    positions = torch.arange(float(sum(sizes)))

    def program(adapter: Adapter) -> Tensor:
        exchange = Exchange(Ring(), adapter)
        query, key, value = (x.split(sizes, dim=2)[exchange.rank] for x in (q, k, v))
        return biased_attention(query, key, value, positions.split(sizes)[exchange.rank], exchange)

    bias = -(positions[:, None] - positions).abs()
    expected = scaled_dot_product_attention(q, k, v, attn_mask=bias)
    torch.testing.assert_close(torch.cat(simulate(len(sizes), program), dim=2), expected)


if __name__ == "__main__":
    check([4, 4, 4])
    print("the result matches a single process")
