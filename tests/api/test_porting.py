"""A call ported from ``torch.distributed``, NumPy or JAX is either right or reported.

``test_hints.py`` follows the hints in these errors.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from textwrap import indent
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
import torch
import torch.distributed as dist
from torch import Tensor
from torch.distributed.device_mesh import init_device_mesh

from adapters.raw_ddp import RawDDPAdapter
from collectives import Adapter, Exchange, Mesh, Ring, distributed_sampler, functional
from collectives.errors import ArgumentError, TopologyError
from collectives.nn import ClipLoss, global_mean
from collectives.testing import simulate
from tests.support.mismatches import TABLE

UNUSED = "the result is unused"


def names_for(adapter: Adapter) -> dict[str, Any]:
    """Return the variables that this file's programs can use."""
    ring = Exchange(Ring, adapter)
    x = torch.ones(ring.size)
    names: dict[str, Any] = {"__name__": "train", "ring": ring, "x": x}
    names["state"] = SimpleNamespace(x=x)
    names |= {"torch": torch, "dist": dist, "functional": functional, "partial": partial}
    names |= {"all_reduce": functional.all_reduce, "global_mean": global_mean}
    names["line"] = Exchange(Ring(ring.size, periodic=False), adapter)
    return names


def as_script_and_function(source: str) -> list[str]:
    return [f"\n{source}", f"def step(ring, x):\n{indent(source, ' ')}\nstep(ring, x)"]


def run(source: str, size: int = 3) -> None:
    """Run ``source`` twice on every rank. There's no source file."""
    code = compile(source, "train.py", "exec")

    def program(adapter: Adapter) -> None:
        names = names_for(adapter)
        for _ in range(2):
            exec(code, names)

    simulate(size, program)


# ---- unused results ------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "source",
    [
        "ring.all_reduce(x)",
        "ring.all_reduce(state.x.data, op=dist.ReduceOp.SUM)",
        "ring.all_reduce(x.detach().view(-1))",
        "ring.all_reduce([x][0], 'max' if ring.size else 'min')",
        "ring.all_reduce(*[x], **{'op': 'max'})",
        "ring.all_reduce(x, op='max' if ring.size < 0 else 'min')",
        "ring.all_reduce([each.data for each in [state.x]])",
        "ring.all_reduce({name: each for name, each in vars(state).items() if name})",
        "ring.all_reduce(x.to(ring.device))",
        "ring.all_reduce(x.float())",
        "ring.all_reduce(x.narrow(0, 0, 1))",
        "ring.all_reduce(list(vars(state).values()))",
        "model = torch.nn.Linear(1, 1)\nring.broadcast(model.state_dict(), 0)",
        "ring.exchange(to_left=None, to_right=x, async_op=True).wait()",
        "tensor = x\nring.all_reduce(tensor, str('sum'))",
        "state.tensor = x\nring.all_reduce(state.tensor)",
        "y = torch.zeros(1)\nring.all_reduce(y)",
        "for each in [x, x]:\n    ring.all_reduce(each)",
        "with torch.no_grad():\n    ring.all_reduce(x)",
        "all_reduce(x)",
        "total = ring.all_reduce\ntotal(x)",
        "partial(functional.all_reduce, op='max')(x)",
        "[ring.all_reduce(each) for each in [x, x]]",
        "[[ring.all_reduce(each) for each in row if ring.size] for row in [[x]]]",
        "list(map(ring.all_reduce, [x]))",
        "ring.size > 1 and ring.all_reduce(x)",
        "ring.all_reduce(y := torch.zeros(1))",
        "y = torch.zeros(1); ring.all_reduce(y)",
        "ring.all_reduce(x, async_op=True)",
        "functional.all_reduce(x, group=dict().get('dp'))",
        "functional.all_reduce(x, same_loss=True)",
        "ring.broadcast(x, 0)",
        "objects = [None]\nring.broadcast(objects, src=1)",
        "functional.broadcast(x, 2)",
        "ring.permute(x, [(0, 1)])",
        "functional.permute(x, [(2, 0)])",
        "ring.halo_exchange(x, {0: 'ring'}, mode='circular')",
        "functional.halo_exchange(x, 0)",
        "ring.halo_reduce(x, {0: 'ring'}, mode='circular')",
        "functional.halo_reduce(x, 0)",
        "work = ring.all_reduce(x, async_op=True)\nwork.wait()",
        "functional.all_gather(x, async_op=True).wait()",
        "works = [ring.shift(x, async_op=True)]\nfor work in works:\n    work.wait()",
    ],
)
def test_unused_result_raises_and_names_its_line(source: str) -> None:
    last_line = source.count("\n") + 2
    for script in as_script_and_function(source):
        with pytest.raises(ArgumentError, match=rf"{UNUSED} at train.py:{last_line} \(rank"):
            run(script)


@pytest.mark.parametrize(
    "source",
    [
        "_ = ring.all_reduce(x)",
        "x.copy_(ring.all_reduce(x))",
        "ring.all_reduce(x).sum()",
        "[].extend(map(ring.all_reduce, [x]))",
        "(lambda: ring.all_reduce(x))()",
        "ring.all_reduce(torch.zeros(1))",
        "ring.all_reduce(torch.tensor(0).to(ring.device))",
        "functional.all_reduce(x.new_ones(1))",
        "ring.all_reduce(x.clone())",
        "ring.all_reduce(0)",
        "ring.all_reduce([torch.ones(1) * ring.rank])",
        "ring.all_reduce(torch.FloatTensor([0]))",
        "ring.all_reduce(\n    torch.zeros(1, device='cpu' if ring.size else 'meta'),\n)",
        "work = ring.all_reduce(torch.zeros(1), async_op=True)\nwork.wait()",
        "_ = [ring.all_reduce(each) for each in [x, x]]",
        "[each.copy_(ring.all_reduce(each)) for each in [x, x]]",
        "{}.update(zip('a', map(ring.all_reduce, [x])))",
        "def all_reduce(x):\n    x.copy_(ring.all_reduce(x))\nall_reduce(x)",
        "ring.gossip_(torch.nn.Linear(1, 1))",
        "work = ring.all_reduce(0, async_op=True)\nwork.wait()",
        "ring.all_reduce(0, async_op=True).wait()",
        "work = line.exchange(to_left=None, to_right=x, async_op=True)\n"
        "if ring.rank:\n    y = work.wait()\nelse:\n    work.wait()",
        "ring.all_reduce(torch.zeros(1), async_op=True).wait()",
        "y = ring.all_reduce(x)\nglobal_mean(y)",
        "if ring.rank == 1:\n    ring.broadcast(x, 1)\nelse:\n    y = ring.broadcast(x, 1)",
        "if ring.rank:\n    y = ring.permute(x, [(0, 1)])\nelse:\n    ring.permute(x, [(0, 1)])",
        "work = ring.permute(x, [(0, 1)], async_op=True)\n"
        "if ring.rank == 1:\n    y = work.wait()\nelse:\n    work.wait()",
        "work = ring.all_reduce(x, async_op=True)\ny = work.wait()\nwork.wait()",
        "out = torch.empty(5)\nring.halo_exchange(x, {0: 'ring'}, mode='circular', out=out)",
    ],
)
def test_no_error_if_no_result_is_lost(source: str) -> None:
    for script in as_script_and_function(source):
        run(script)


def test_no_error_if_a_notebook_displays_the_result(capsys: pytest.CaptureFixture[str]) -> None:
    names = names_for(RawDDPAdapter(device="cpu"))
    exec(compile("ring.all_reduce(x)\n", "<cell>", "single"), names)
    assert capsys.readouterr().out == "tensor([1.])\n"
    assert eval("ring.all_reduce(x)", names) == 1


@pytest.mark.parametrize(
    "source", ["ring.permute(x, [(2, 3)])", "ring.permute(x, [(2, 3)], async_op=True).wait()"]
)
def test_any_destination_raises(source: str) -> None:
    with pytest.raises(ArgumentError, match=rf"{UNUSED} .*rank 3 of 6"):
        run(source, size=6)


@pytest.mark.ranks(3)
def test_every_repeat_raises_before_sending(rank: int) -> None:
    ring = Exchange(Ring, RawDDPAdapter())
    x = torch.tensor(rank + 1.0)
    for _ in range(20 * rank):  # If a call sent anything, the ranks would get out of sync.
        with pytest.raises(ArgumentError, match=rf"{UNUSED} .*rank {rank} of 3"):
            ring.all_reduce(x)
    assert x.copy_(ring.all_reduce(x)) == 6


def test_following_the_hint_broadcasts_a_parameter():
    def program(adapter):
        ring = Exchange(Ring, adapter)
        weight = torch.nn.Parameter(torch.tensor(ring.rank + 2.0))
        if ring.rank > 0:  # The source doesn't need the result.
            with pytest.raises(ArgumentError, match=r"under torch.no_grad\(\) if x is a parameter"):
                ring.broadcast(weight, 0)
        with torch.no_grad():
            weight.copy_(ring.broadcast(weight, 0))
        ring.join(weight.square()).backward()
        return weight.item(), weight.grad.item()

    assert simulate(3, program) == [(2, 4)] * 3


def test_result_is_still_available_after_a_rejected_wait() -> None:
    def program(adapter: Adapter) -> float:
        x = torch.tensor(adapter.rank + 1.0)
        work = Exchange(Ring, adapter).all_reduce(x, async_op=True)
        for _ in range(2):
            with pytest.raises(ArgumentError, match=UNUSED):
                work.wait()
        return work.wait().item()

    assert simulate(3, program) == [6] * 3


def compiled_step(source: str, *, fullgraph: bool = False) -> Callable[[], Tensor]:
    """Compile a function that runs ``source`` and returns ``x``."""
    torch.compiler.reset()
    names = names_for(RawDDPAdapter())
    exec(compile(f"def step(x):\n{indent(source, ' ')}\n return x", "train.py", "exec"), names)
    step: Callable[[Tensor], Tensor] = torch.compile(
        names["step"], backend="aot_eager", fullgraph=fullgraph
    )
    return lambda: step(torch.ones(2))


BREAK = "torch._dynamo.graph_break()"


@pytest.mark.parametrize(
    ("source", "fullgraph"),
    [
        ("ring.all_reduce(x)", True),
        ("ring.all_reduce(x)", False),
        ("y = ring.all_reduce(x)\nif y is not None:\n    functional.all_reduce(x)", True),
        ("functional.all_reduce(x, same_loss=True)", True),
        ("total = ring.all_reduce\ntotal(x)", True),
        ("[ring.all_reduce(each) for each in [x, x]]", True),
        ("ring.permute(x, [(0, 1), (1, 0)])", True),
        ("ring.halo_exchange(x, {0: 'ring'}, mode='circular')", True),
        ("ring.broadcast(x, 1 - ring.rank)", False),
        ("work = ring.all_reduce(x, async_op=True)\nwork.wait()", False),
        (f"{BREAK}\nring.all_reduce(x)", False),
        (f"for each in [x, x]:\n    {BREAK}\n    ring.all_reduce(each)", False),
    ],
)
@pytest.mark.slow
@pytest.mark.ranks(2, timeout=120)
def test_unused_result_raises_in_compiled_code(source: str, fullgraph: bool) -> None:
    step = compiled_step(source, fullgraph=fullgraph)
    last_line = source.count("\n") + 2
    for _ in range(2):
        # Dynamo wraps an error that's raised while it's tracing.
        with pytest.raises(Exception, match=rf"{UNUSED} at train.py:{last_line} "):
            step()


@pytest.mark.parametrize(
    ("source", "fullgraph", "expected"),
    [
        ("x.copy_(ring.all_reduce(x))", True, 2),
        ("[each.copy_(ring.all_reduce(each)) for each in [x, x]]", True, 4),
        ("_ = ring.all_reduce(x)", True, 1),
        ("ring.all_reduce(torch.zeros(1))", True, 1),
        ("work = ring.all_reduce(x, async_op=True)\nx = work.wait()", False, 2),
        ("_ = ring.all_reduce(x, async_op=True).wait()", False, 1),
        ("ring.all_reduce(torch.zeros(1), async_op=True).wait()", False, 1),
        ("_ = ring.broadcast(x, 0)", False, 1),
        (f"for each in [x, x]:\n    {BREAK}\n    each.copy_(ring.all_reduce(each))", False, 4),
    ],
)
@pytest.mark.slow
@pytest.mark.ranks(2, timeout=120)
def test_no_error_in_compiled_code_if_no_result_is_lost(
    source: str, fullgraph: bool, expected: int
) -> None:
    step = compiled_step(source, fullgraph=fullgraph)
    for _ in range(2):
        assert step().tolist() == [expected] * 2


@pytest.mark.slow
@pytest.mark.ranks(2, timeout=120)
def test_checks_do_not_break_the_graph(rank: int) -> None:
    ring = Exchange(Ring, RawDDPAdapter())

    @torch.compile(fullgraph=True, backend="aot_eager")
    def step(x: Tensor) -> Tensor:
        x = ring.all_reduce(ring.broadcast(x, 1, shapes="same")) / ring.world_size
        x = ring.halo_exchange(x, {0: "ring"}, mode="circular")[1:-1]
        assert not hasattr(ring, "to")
        return torch.cat(ring.reduce_scatter((x, ring.permute(x, [(0, 1)])), axis=0))

    assert step(torch.full((2,), float(rank))).tolist() == [2, 1]


# ---- lists with one tensor per rank --------------------------------------------------------------


@pytest.mark.parametrize("call", ["all_to_all({})", "reduce_scatter({})", "scatter({}, 2)"])
def test_list_with_one_tensor_per_rank_is_rejected(call: str) -> None:
    with pytest.raises(ArgumentError, match=r"each of the 3 tensors .* pass a tuple"):
        run("y = ring." + call.format("[x, x, x]"))
    for argument in ("(x, x, x)", "[x, x]", "[(x, x), x]", "[(x, x), x, x]"):
        run("y = ring." + call.format(argument))


@pytest.mark.parametrize("call", ["all_to_all({})", "reduce_scatter({})", "scatter({}, 2)"])
def test_list_of_uneven_chunks_is_rejected(call):
    with pytest.raises(ArgumentError, match="each of the 3 tensors"):
        run("y = ring." + call.format("list(torch.ones(4, 4).tensor_split(3))"))
    if not call.startswith("scatter"):
        with pytest.raises(ArgumentError, match="each of the 3 tensors"):
            run("y = ring." + call.format("list(torch.ones(4, 4).tensor_split(3, dim=1))"))


ROWS = torch.arange(144.0).view(12, 12)
NOT_PORTS = {
    "dtypes": ([ROWS, ROWS.long()], {}),
    "ndim": ([ROWS, ROWS[:, 0]], {}),
    "dim": ([ROWS, -ROWS], {"dim": 1}),
    "nested": ([ROWS, (-ROWS,)], {}),
}


@pytest.mark.parametrize("size", [1, 2, 3])
@pytest.mark.parametrize("case", [*NOT_PORTS, "sizes"])
@pytest.mark.parametrize("name", ["all_to_all", "reduce_scatter", "scatter"])
def test_list_that_cannot_be_a_port_is_split_like_a_tuple(name, case, size):
    tensors, options = NOT_PORTS.get(case, ([ROWS, -ROWS], {"sizes": [12 // size] * size}))

    def program(adapter):
        call = partial(getattr(Exchange(Ring, adapter), name), **options)
        if name == "scatter":
            call = partial(call, src=0)
        torch.testing.assert_close(call(tensors), call(tuple(tensors)), rtol=0, atol=0)

    simulate(size, program)


@pytest.mark.parametrize("size", [2, 3])
@pytest.mark.parametrize("targets", [torch.arange(12), ROWS[:, :1]], ids=["classes", "regression"])
def test_scatter_splits_a_dataloader_batch(size, targets):
    batch = torch.utils.data.default_collate(list(zip(ROWS, targets, strict=True)))
    results = simulate(size, lambda adapter: Exchange(Ring, adapter).scatter(batch, 0))
    for rank, result in enumerate(results):
        torch.testing.assert_close(result, [x.chunk(size)[rank] for x in batch], rtol=0, atol=0)


@pytest.mark.parametrize("size", [2, 3, 4])
@pytest.mark.parametrize(("dim", "cat_dim"), [(1, 0), (0, 1)])
def test_all_to_all_reshards_a_list_of_queries_keys_and_values(size, dim, cat_dim):
    full = [ROWS, ROWS + 1, ROWS + 2]

    def program(adapter):
        ring = Exchange(Ring, adapter)
        result = ring.all_to_all([x.chunk(size, cat_dim)[ring.rank] for x in full], dim, cat_dim)
        expected = [x.chunk(size, dim)[ring.rank] for x in full]
        torch.testing.assert_close(result, expected, rtol=0, atol=0)

    simulate(size, program)


def test_concatenating_the_list_sends_one_tensor_to_each_rank() -> None:
    def tensors_of(rank: int) -> list[Tensor]:
        return [torch.arange(count) + 10.0 * rank + count for count in (3, 1, 2)]

    def program(adapter: Adapter) -> None:
        ring = Exchange(Ring, adapter)
        tensors = tensors_of(ring.rank)
        sizes = [len(x) for x in tensors]
        arriving = [tensors_of(sender)[ring.rank] for sender in range(3)]
        total = ring.reduce_scatter(torch.cat(tensors), sizes=sizes)
        assert total.equal(torch.stack(arriving).sum(0))
        assert ring.scatter(torch.cat(tensors), 2, sizes=sizes).equal(arriving[2])

    simulate(3, program)


# ---- global ranks and group ranks ----------------------------------------------------------------


@pytest.mark.parametrize(
    ("name", "keyword"), [("broadcast", "src"), ("scatter", "src"), ("gather", "dst")]
)
@pytest.mark.ranks(4)
def test_root_is_rejected_if_pytorch_would_pick_another_member(
    rank: int, name: str, keyword: str
) -> None:
    mesh = init_device_mesh("cpu", (2, 2), mesh_dim_names=("y", "x"))["y"]
    group = mesh.get_group()  # Ranks 0 and 2, or 1 and 3.
    x = torch.arange(2.0) + 10 * rank
    call = partial(getattr(functional, name), x)

    def in_pytorch(root: int) -> Tensor:
        is_root = rank == root
        result = x.clone()
        if name == "broadcast":
            dist.broadcast(result, root, group)
        elif name == "scatter":
            result = torch.empty(1)
            dist.scatter(result, list(x.chunk(2)) if is_root else None, root, group)
        else:
            result = torch.empty(4 if is_root else 0)
            dist.gather(x, list(result.chunk(2)) if is_root else None, root, group)
        return result

    first, second = rank % 2, rank % 2 + 2
    for given in (group, mesh):
        assert call(0, group=given).equal(in_pytorch(first))
        assert call(group=given, **{f"group_{keyword}": 1}).equal(in_pytorch(second))
        with pytest.raises(ArgumentError, match=rf"{name}: {keyword}={second} .* group rank 1"):
            call(second, group=given)
        if first == 0:
            assert call(1, group=given).equal(in_pytorch(2))
            continue
        hint = rf"Pass group_{keyword}=1 [^.]* group_{keyword}=dist.get_group_rank\(group, 1\)"
        with pytest.raises(ArgumentError, match=hint):
            call(1, group=given)
        fixed = {f"group_{keyword}": dist.get_group_rank(group, 1)}
        assert call(group=given, **fixed).equal(in_pytorch(1))
    assert call(1, group=dist.group.WORLD).equal(call(1))


def test_root_must_be_given_exactly_once() -> None:
    for arguments in ({}, {"src": 0, "group_src": 0}):
        with pytest.raises(ArgumentError, match="expected either src or group_src"):
            _ = functional.broadcast(torch.ones(1), **arguments)  # type: ignore[arg-type]


@pytest.mark.slow
@pytest.mark.ranks(3, timeout=120)
def test_root_is_checked_in_compiled_code(rank: int) -> None:
    group = dist.new_group([1, 2])
    if rank == 0:
        return

    def step(x: Tensor, src: int) -> Tensor:
        return functional.broadcast(x, src, group=group, shapes="same")

    x = torch.tensor([float(rank)])
    assert torch.compile(step, backend="aot_eager", fullgraph=True, dynamic=True)(x, 0) == 1
    with pytest.raises(ArgumentError, match="group_src=1"):
        torch.compile(step, backend="aot_eager")(x, 1)


# ---- arguments -----------------------------------------------------------------------------------


TAKE_A_DIM: dict[str, Callable[..., Any]] = {
    "all_gather": lambda grid, x, axis: grid.all_gather(x, axis=axis),
    "gather": lambda grid, x, axis: grid.gather(x, 0, axis=axis),
    "scatter": lambda grid, x, axis: grid.scatter(x, 0, axis=axis),
    "reduce_scatter": lambda grid, x, axis: grid.reduce_scatter(x, axis=axis),
    "all_to_all": lambda grid, x, axis: grid.all_to_all(x, axis=axis),
    "global_mean": lambda grid, x, axis: global_mean(x, grid, axis=axis),
}


@pytest.mark.parametrize("name", TAKE_A_DIM)
def test_axis_number_is_rejected_if_it_could_mean_a_dim(name: str) -> None:
    call = TAKE_A_DIM[name]

    def program(adapter: Adapter) -> None:
        x = torch.ones(2, 2)
        named = Exchange(Mesh((1, 2), axes=("dp", "tp")), adapter)
        for axis in (0, 1, -1):
            with pytest.raises(TopologyError, match=rf"{name}: .*\('dp', 'tp'\), got {axis}.* dim"):
                call(named, x, axis)
        for other in ((1,), np.int64(1)):
            with pytest.raises(TopologyError, match=r"got 1.* dim"):
                call(named, x, other)
        with pytest.raises(TopologyError, match=r"\('ring',\), got 1.* dim"):
            call(Exchange(Ring, adapter), x, 1)
        expected = call(named, x, "tp")
        torch.testing.assert_close(call(Exchange(Mesh((1, 2)), adapter), x, 1), expected)
        torch.testing.assert_close(call(Exchange(Ring, adapter), x, 0), expected)

    simulate(2, program)


def test_axis_number_works_for_a_loss() -> None:
    def program(adapter: Adapter) -> None:
        grid = Exchange(Mesh((1, 2), axes=("tp", "dp")), adapter)
        x = torch.eye(4).chunk(2)[grid.rank]
        assert ClipLoss(grid, axis=1)(x, x, 2.0) == ClipLoss(grid, axis="dp")(x, x, 2.0)

    simulate(2, program)


def test_output_argument_is_rejected() -> None:
    ring: Any = Exchange(Ring, RawDDPAdapter(device="cpu"))
    x = torch.ones(1)
    for call in (ring.all_gather, ring.reduce_scatter, ring.all_to_all):
        with pytest.raises(ArgumentError, match="The result is returned"):
            call(torch.empty(1), x)


def test_functional_gather_into_a_list_shows_the_replacement() -> None:
    gather: Any = functional.all_gather
    with pytest.raises(ArgumentError, match=r"got a tensor.* all_gather\(x\[None\]\)\.unbind"):
        gather([torch.empty(1)], torch.ones(1))


@pytest.mark.parametrize("name", sorted(row for row in TABLE if hasattr(Exchange, row)))
def test_group_keyword_points_to_the_adapter(name: str) -> None:
    ring = Exchange(Ring, RawDDPAdapter(device="cpu"))
    with pytest.raises(TypeError, match=r"argument 'group'.* gets its group from the adapter"):
        getattr(ring, name)(group=None)


def test_only_rejected_keywords_are_explained() -> None:
    gather: Any = functional.all_gather
    with pytest.raises(TypeError, match=r"argument 'sync_grads'.* pass x\[None\] to stack\.$"):
        gather(torch.ones(1), sync_grads=True, group=None)
    with pytest.raises(TypeError, match=r"argument 'typo'$"):
        gather(torch.ones(1), typo=True, group=None)


def test_fill_is_rejected_only_on_a_periodic_axis() -> None:
    def program(adapter: Adapter) -> list[float]:
        grid = Exchange(Mesh((2, 1), axes=("y", "x"), periodic=(True, False)), adapter)
        x = torch.ones(1)
        with pytest.raises(ArgumentError, match="shift: fill=-100 is never used"):
            grid.shift(x, axis="y", fill=-100)
        with pytest.raises(ArgumentError, match="exchange: fill=-100 is never used"):
            grid.exchange(to_left=x, to_right=x, axis="y", fill=-100)
        return [grid.shift(x, axis="x", fill=-100).item(), grid.shift(x, axis="y", fill=0.0).item()]

    assert simulate(2, program) == [[-100, 1]] * 2


def test_sampler_requires_replicate() -> None:
    def program(adapter: Adapter) -> None:
        with pytest.raises(ArgumentError, match=r"replicate= is required.*replicate=\(\).*'ring'"):
            distributed_sampler(range(6), Exchange(Ring, adapter))

    simulate(3, program)


def test_receiver_must_know_what_to_expect() -> None:
    def program(adapter: Adapter) -> Any:
        ring = Exchange(Ring, adapter)
        assert ring.permute(None, [(0, 1), (1, 0)]) is None  # An optional value that's missing.
        if ring.rank == 0:
            return ring.permute(torch.ones(1), [(0, 1)])
        with pytest.raises(ArgumentError, match=r"permute.*like=.*shapes='discover'"):
            ring.permute(None, [(0, 1)])
        return ring.permute(None, [(0, 1)], like=torch.empty(1))

    assert simulate(2, program) == [0, 1]


def test_halo_with_a_bare_dim_shows_the_mapping() -> None:
    ring: Any = Exchange(Ring, RawDDPAdapter(device="cpu"))
    with pytest.raises(ArgumentError, match=r"pass \{-1: 'ring'\}"):
        ring.halo_exchange(torch.ones(2, 2), -1)


# ---- attributes ----------------------------------------------------------------------------------


def test_world_size() -> None:
    assert simulate(3, lambda adapter: Exchange(Ring, adapter).world_size) == [3, 3, 3]


@pytest.mark.parametrize("name", ["send", "recv", "isend", "irecv", "barrier"])
def test_omitted_operation_says_what_to_write(name: str) -> None:
    replacement = "all_reduce" if name == "barrier" else "permute"
    for owner in (Exchange(Ring, RawDDPAdapter()), functional):
        with pytest.raises(AttributeError, match=f"has no {name}.*{replacement}"):
            getattr(owner, name)
        assert name not in dir(owner)
        with pytest.raises(AttributeError, match="has no attribute 'typo'"):
            _ = owner.typo  # type: ignore[union-attr]


def test_attribute_error_inside_a_property_is_not_hidden() -> None:
    class Broken(Adapter):
        def context(self) -> Any:
            raise AttributeError("a bug in the adapter")

    with pytest.raises(AttributeError, match="a bug in the adapter"):
        _ = Exchange(Ring, Broken()).rank
