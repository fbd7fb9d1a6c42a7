"""Compare two learning rates with Ray Tune, using two ranks for each trial.

A trial is a single process, so it starts a `TorchTrainer` for its ranks. Each trial reserves three
CPUs: one for `trial` and one per rank. On a two-core machine, call `ray.init(num_cpus=3)` first.
The script is tested on CPUs on a single node. At startup, Ray contacts the cloud providers'
metadata addresses. See docs/howto/launching.md to prevent that.

    pip install "ray[train]"
    python examples/train_tune.py
"""

import ray.train
import ray.tune
import torch
from ray.train.torch import TorchTrainer, prepare_model
from ray.tune.integration.ray_train import TuneReportCallback

from adapters.raw_ddp import RawDDPAdapter
from collectives import Exchange, Ring


def train(config: dict[str, float]) -> None:  # This function runs on every rank of a trial.
    exchange = Exchange(Ring(), RawDDPAdapter())
    torch.manual_seed(0)
    model = prepare_model(torch.nn.Linear(8, 4))
    batch = torch.randn(exchange.size, 16, 8)[exchange.rank].to(exchange.device)
    optimizer = torch.optim.SGD(model.parameters(), lr=config["lr"])
    for _ in range(5):
        x = model(batch)
        loss = (x - exchange.shift(x).cos()).square().mean()
        optimizer.zero_grad()
        exchange.join(loss).backward()
        optimizer.step()
    mean_loss = exchange.all_reduce(loss.detach(), "mean")
    ray.train.report({"loss": mean_loss.item()})


def trial(config: dict[str, float]) -> None:
    name = ray.tune.get_context().get_trial_id()
    TorchTrainer(
        train,
        train_loop_config=config,
        scaling_config=ray.train.ScalingConfig(num_workers=2),
        run_config=ray.train.RunConfig(name=name, callbacks=[TuneReportCallback()]),
    ).fit()


if __name__ == "__main__":
    results = ray.tune.Tuner(
        trial,
        param_space={"lr": ray.tune.grid_search([0.01, 0.1])},
        tune_config=ray.tune.TuneConfig(metric="loss", mode="min", max_concurrent_trials=1),
    ).fit()
    print(results.get_best_result().config)  # {'lr': 0.1}
