"""Says in the user's terms why two exchanges do not match, and what most likely helps.

A single mistake often makes several fields of two descriptions differ. An extra call on one rank,
for example, meets another operation in another step, with other tensors. :func:`diagnose` therefore
asks its questions from the most general to the most specific, and the first answer wins.

Nothing here decides whether exchanges match. It only chooses words, so it may rely on heuristics.
"""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, NamedTuple

if TYPE_CHECKING:
    from .description import Description

FUNCTIONAL = "collectives.functional"  # The name of the Exchange objects behind those functions.
LONGER_TIMEOUT = (
    "If a rank is only slow, increase the timeout of the process group, as in"
    " DDPStrategy(timeout=) or init_process_group(timeout=), or that of the Exchange if it has one."
)

_DISCOVER = "shapes='discover'"
_WITH_LIKE = ("shift", "exchange", "permute", "neighbor_allgather", "neighbor_alltoall")
_WITH_ONLY_DISCOVER = ("ring_pass", "broadcast", "scatter")
_GATHERS = ("all_gather", "gather")
_WITH_SIZES = {"all_gather": "sizes=", "gather": "sizes=", "all_to_all": "cat_sizes="}
_SPEC = re.compile(r"(\w+)\[[\d, ]*\]")  # The dtype and the shape of a tensor, as in float32[2, 3].
_PYTHON_VALUE = re.compile(r"\bvalue\b")  # A leaf of a pytree that is not a tensor.
_DTYPE_OPTION = re.compile(r"dtype=[\w./]+")

_ON_ALL_RANKS = (
    "Make this call on all ranks or on none; look for a condition on the rank or on the data."
)
_EVEN_STEPS = "If some ranks have fewer batches, iterate over even_steps(batches, exchange)."
_LEFT_LOOP = "Break out of an even_steps loop on all ranks at the same step, or on none."
_USE_GRAD = (
    "Use exchange.grad(outputs, inputs) instead of torch.autograd.grad and backward(inputs=...)."
)
_JOIN_FIRST = (
    "An earlier pass with retain_graph=True has covered this exchange, and another exchange came in"
    " between. Join the output before exchange.grad or the first backward(), as in"
    " loss = exchange.join(loss), and use the joined tensor in both passes."
)
_USE_NO_GRAD = (
    "A tensor from a neighbor always requires grad, so exchange constants and metrics under"
    " torch.no_grad()."
)
_USE_RESULT = (
    "Use the result of a functional call on all ranks or on none. A rank that does not need it can"
    " add 0 * result.sum() to its loss. Or make the call through an Exchange, and join the loss."
)
_SAME_ORDER = "Keep the calls of backward() and of wait() in the same order on all ranks."


class Side(NamedTuple):
    """A rank, and the exchange that it is in."""

    rank: int
    description: Description

    def __str__(self) -> str:
        return f"rank {self.rank}"

    @property
    def activity(self) -> str:
        """What the rank does, such as ``rank 0 calls shift(offset=1, axis='ring')``."""
        if self.description.is_backward:
            return f"{self} is in the backward pass of {self.description.operation}"
        return f"{self} calls {self.description.operation}"


class Diagnosis(NamedTuple):
    """What differs between two ranks, and the remedies, of which the first is the most likely."""

    problem: str
    remedy: str


def diagnose(one: Side, other: Side) -> Diagnosis | None:
    """Compare everything but the tensors, which may differ between the ranks of a correct program.

    Returns:
        ``None`` if the descriptions show no such difference.
    """
    first, second = sorted([one, other])  # Both ranks then use the same words.
    for compare in (_compare_passes, _compare_calls, _compare_arguments, _compare_modes):
        diagnosis = compare(first, second)
        if diagnosis is not None:
            return diagnosis
    return None


def diagnose_skipped_backward(one: Side, other: Side) -> Diagnosis:
    """Explain why two ranks are in the backward passes of different calls."""
    first, second = sorted([one, other])
    problem = f"{first} and {second} are in the backward passes of different calls"
    if first.description.operation != second.description.operation:
        problem += f": {first.activity}, but {second.activity}"
    remedy = _run_backward(first.description, second.description)
    return Diagnosis(problem, f"{remedy} {_SAME_ORDER}")


def diagnose_recomputation(*, repeating: Side, other: Side) -> Diagnosis:
    """Explain why only one rank repeats an exchange for an activation checkpoint."""
    return Diagnosis(
        f"only some ranks recompute a checkpoint: {repeating} repeats"
        f" {repeating.description.operation}, but {other.activity} anew",
        "Call backward() on every rank, after loss = exchange.join(loss). All ranks must run the"
        " exchange inside a checkpoint with use_reentrant=False, and in the same grad mode.",
    )


def diagnose_tensors(sender: Side, receiver: Side) -> Diagnosis:
    """Explain why one rank of the same call does not send what the other one expects."""
    name = _name(sender.description)
    ours = _Tensors.parse(sender.description.tensors)
    theirs = _Tensors.parse(receiver.description.tensors)
    if ours.device != theirs.device:
        contrast = _contrast({sender.rank: ours.device, receiver.rank: theirs.device})
        remedy = "Move the tensors to the same type of device on all ranks."
        return Diagnosis(f"the devices differ: {contrast}", remedy)

    sent = ours.sent
    expected = theirs.expected
    if sent == expected:  # The difference is in a part that the descriptions leave out.
        return Diagnosis(
            f"{sender} does not send what {receiver} expects in {sender.description.operation}",
            "Pass the same options on all ranks, and pytrees with the same structure, shapes and"
            " dtypes. The difference is in a part that is too long to show.",
        )
    if ours.is_symmetric and theirs.is_symmetric:
        contrast = _contrast({sender.rank: sent, receiver.rank: expected})
    else:
        contrast = f"{sender} sends {sent}, but {receiver} expects {expected}"

    is_metadata = sender.description.phase == "metadata"
    if is_metadata or _structures(sent) != _structures(expected):
        problem = f"the pytrees differ in structure: {contrast}"
        return Diagnosis(problem, _same_structure(name))
    if _dtypes_differ(sent, expected):
        problem = f"the dtypes differ: {contrast}"
        return Diagnosis(problem, _same_dtypes(name))
    problem = f"the shapes differ: {contrast}"
    if sender.description.name == FUNCTIONAL and name in _WITH_SIZES:
        remedy = (
            "Only the size of the dimension that is split or concatenated may differ. In compiled"
            f" code, pass {_DISCOVER} or {_WITH_SIZES[name]} for that."
        )
        return Diagnosis(problem, remedy)
    return Diagnosis(problem, _same_shapes(name))


def remedy_for_absence(waiting: Description) -> str:
    """Return the remedy if a peer does not come to this exchange."""
    if waiting.name == FUNCTIONAL and not waiting.is_backward:  # This may be a backward of split.
        return f"{_ON_ALL_RANKS} {_USE_RESULT}"
    if not waiting.is_backward:
        return f"{_ON_ALL_RANKS} {_EVEN_STEPS}"
    return _run_backward(waiting)


# ---- which calls the ranks are in ----------------------------------------------------------------


def _compare_passes(first: Side, second: Side) -> Diagnosis | None:
    """Tell a skipped backward exchange from an extra call before the backward pass."""
    ours = first.description
    theirs = second.description
    if ours.is_backward and theirs.is_backward:
        if ours.phase == theirs.phase and ours.operation == theirs.operation:
            return None
        return diagnose_skipped_backward(first, second)
    if theirs.is_backward:
        return _diagnose_forward_and_backward(forward=first, backward=second)
    if ours.is_backward:
        return _diagnose_forward_and_backward(forward=second, backward=first)
    return None


def _diagnose_forward_and_backward(*, forward: Side, backward: Side) -> Diagnosis:
    call = forward.description
    gradient = backward.description
    contrast = f"{forward.activity}, but {backward.activity}"
    # If the peer has called join and the forward rank has not, that rank is behind and makes an
    # extra call. The exception is a rank that has abandoned the step and begun the next one.
    is_before_join = bool(call.unjoined) and not gradient.unjoined
    is_next_step = call.step != gradient.step
    if not call.step and call.operation == gradient.operation:
        is_next_step = True  # Without step numbers, a repeated call suggests a new step.
    is_certain = not gradient.retained and gradient.name != FUNCTIONAL
    if is_before_join and not is_next_step and is_certain:
        return Diagnosis(f"only some ranks make this call: {contrast}", _ON_ALL_RANKS)
    remedy = _run_backward(gradient)
    if call.step == gradient.step:
        remedy += f" If only some ranks make the call of {forward}, make it on all or on none."
    return Diagnosis(f"{forward} has skipped a backward exchange: {contrast}", remedy)


def _run_backward(*gradients: Description) -> str:
    """Return the remedies for a backward exchange that one rank does not run."""
    if any(gradient.name == FUNCTIONAL for gradient in gradients):
        return _USE_RESULT
    if any(gradient.retained for gradient in gradients):
        return _JOIN_FIRST
    if any(gradient.unjoined for gradient in gradients):
        remedies = ["Call backward() on every rank, after loss = exchange.join(loss).", _USE_GRAD]
    else:  # The program already calls join.
        remedies = [_USE_GRAD, "Every rank must call exchange.join(loss).backward()."]
    if any(gradient.grad for gradient in gradients):  # Only neighbor operations have a grad mode.
        remedies.append(_USE_NO_GRAD)
    return " ".join(remedies)


def _compare_calls(first: Side, second: Side) -> Diagnosis | None:
    ours = first.description
    theirs = second.description
    if ours.step != theirs.step:
        return _diagnose_steps(first, second)
    if _name(ours) != _name(theirs):
        return Diagnosis(
            f"the operations differ: {first.activity}, but {second.activity}",
            "If only some ranks make one of these calls, make it on all ranks or on none."
            " Otherwise, make the calls in the same order on all ranks.",
        )
    if ours.name != theirs.name:
        names = {first.rank: repr(ours.name), second.rank: repr(theirs.name)}
        contrast = _contrast(names)
        return Diagnosis(
            f"the names of the Exchanges differ: {contrast}",
            "Use the Exchanges in the same order on all ranks, and give each the same name= on all"
            " of them.",
        )
    if ours.topology != theirs.topology:
        contrast = _contrast({first.rank: ours.topology, second.rank: theirs.topology})
        return Diagnosis(
            f"the topologies differ: {contrast}",
            "Create the Exchange with the same topology on all ranks. If there are several"
            " Exchanges, use them in the same order.",
        )
    return None


def _diagnose_steps(first: Side, second: Side) -> Diagnosis:
    behind, ahead = sorted([first, second], key=_step_numbers)
    earlier = behind.description
    later = ahead.description
    if _name(earlier) == _name(later):
        steps = {first.rank: _format_step(first), second.rank: _format_step(second)}
        problem = f"the steps differ: {_contrast(steps)}"
        remedy = (
            f"Make this call equally often in each step on all ranks: {ahead} has skipped one, or"
            f" {behind} makes an extra one. If you call mark_step, pass the same numbers on all"
            " ranks."
        )
    else:
        problem = (
            f"only some ranks make this call: {behind.activity} in {_format_step(behind)}, but"
            f" {ahead} has gone on to {later.operation} in {_format_step(ahead)}"
        )
        remedy = _ON_ALL_RANKS
    if earlier.iteration != later.iteration:
        return Diagnosis(problem, f"{remedy} {_LEFT_LOOP}")
    return Diagnosis(problem, f"{remedy} {_EVEN_STEPS}")


def _step_numbers(side: Side) -> list[int]:
    numbers = re.findall(r"-?\d{1,20}", side.description.step)
    return [int(number) for number in numbers]


def _format_step(side: Side) -> str:
    return f"step {side.description.step or '(none)'}"


# ---- the arguments of the same call --------------------------------------------------------------


def _compare_arguments(first: Side, second: Side) -> Diagnosis | None:
    ours = first.description
    theirs = second.description
    name = _name(ours)
    first_discovers = _DISCOVER in ours.operation
    second_discovers = _DISCOVER in theirs.operation
    value_mismatch = _compare_values(first, second)
    if first_discovers != second_discovers:
        # A gather discovers only the sizes of tensors, so a rank that has only values skips that.
        if value_mismatch and name in _GATHERS:
            return value_mismatch
        if first_discovers:
            return _diagnose_discovery(name, discovering=first, other=second)
        return _diagnose_discovery(name, discovering=second, other=first)
    if ours.operation == theirs.operation:
        return value_mismatch

    if _options_except_dtype(ours) == _options_except_dtype(theirs):
        if value_mismatch:
            return value_mismatch
        problem = f"the dtypes differ: {_contrast_dtypes(first, second)}"
        return Diagnosis(problem, _same_dtypes(name))
    contrast = f"{first.activity}, but {second.activity}"
    if "names_and_shapes=" in ours.operation:
        remedy = "Pass parameters with the same names, order, shapes and dtypes on all ranks."
        return Diagnosis(f"the parameters or the steps differ: {contrast}", remedy)
    return Diagnosis(
        f"the options differ: {contrast}",
        f"Pass the same options to {name} on all ranks. If these are two different calls, make"
        " both on all ranks, in the same order.",
    )


def _diagnose_discovery(name: str, *, discovering: Side, other: Side) -> Diagnosis:
    problem = f"shapes= differs: {discovering} uses {_DISCOVER} in {name}, but {other} does not"
    remedy = f"Pass the same shapes= to {name} on all ranks."
    if name in _GATHERS:
        remedy += " Pass sizes=, which replaces discovery, on all ranks or on none."
    return Diagnosis(problem, remedy)


def _compare_values(first: Side, second: Side) -> Diagnosis | None:
    """Recognize a rank that sends its Python values, which go first, to one that has none."""
    first_sends_values = _sends_values(first.description)
    second_sends_values = _sends_values(second.description)
    if first_sends_values == second_sends_values:
        return None
    if first_sends_values:
        has_value = first
        other = second
    else:
        has_value = second
        other = first
    pytrees = {first.rank: _sent(first.description), second.rank: _sent(second.description)}
    if _PYTHON_VALUE.search(pytrees[other.rank]):
        return None
    return Diagnosis(
        f"{has_value} has a Python value where {other} has a tensor: {_contrast(pytrees)}",
        "Pass a tensor on all ranks, as in torch.tensor(value), or a Python value on all ranks.",
    )


def _sends_values(description: Description) -> bool:
    if description.phase != "metadata":
        return False
    return _PYTHON_VALUE.search(description.tensors) is not None


def _options_except_dtype(description: Description) -> list[str]:
    """Return the words of the operation and its options, without the option ``dtype=``.

    A reduction sends half-precision tensors as float32, so it names their dtype in that option.
    """
    operation = _DTYPE_OPTION.sub("", description.operation)
    return re.findall(r"[^(), ]+", operation)


def _contrast_dtypes(first: Side, second: Side) -> str:
    """Contrast what the ranks send or, where that hides the user's dtypes, those dtypes."""
    texts = {}
    for rank, description in (first, second):
        text = _sent(description)
        option = _DTYPE_OPTION.search(description.operation)
        if option:
            dtypes = option[0].removeprefix("dtype=").replace("torch.", "")
            if dtypes not in text:
                text = dtypes
        texts[rank] = text
    return _contrast(texts)


def _compare_modes(first: Side, second: Side) -> Diagnosis | None:
    ours = first.description
    theirs = second.description
    if ours.phase != theirs.phase:
        contrast = _contrast({first.rank: ours.phase, second.rank: theirs.phase})
        remedy = "Make the same calls on all ranks, with the same shapes=."
        if "tangent" in (ours.phase, theirs.phase):
            remedy = "Use forward-mode AD, such as torch.func.jvp, on all ranks or on none."
        return Diagnosis(f"the phases of {ours.operation} differ: {contrast}", remedy)
    # Grad mode is irrelevant to a rank without differentiable tensors.
    both_are_differentiable = ours.grad and theirs.grad
    if both_are_differentiable and ours.grad != theirs.grad:
        contrast = _contrast({first.rank: ours.grad, second.rank: theirs.grad})
        if ours.name == FUNCTIONAL:
            remedy = (
                "Pass inputs that require grad on all ranks or on none, as in x.requires_grad_()."
            )
            return Diagnosis(f"only some ranks expect a gradient: {contrast}", remedy)
        return Diagnosis(
            f"the grad modes differ: {contrast}",
            f"Call {_name(ours)} under torch.no_grad() on all ranks or on none. Detaching its input"
            " is not enough, because a tensor from a neighbor always requires grad.",
        )
    return None


# ---- tensors -------------------------------------------------------------------------------------


class _Tensors(NamedTuple):
    """The parts of ``Description.tensors``.

    For example, ``(float32[2]) 2 times -> (float32[3], int64[]) as tuple(*, *) on cuda`` has the
    parts ``float32[2]``, ``(float32[3], int64[]) as tuple(*, *)`` and ``cuda``.
    """

    sent: str
    expected: str
    device: str

    @property
    def is_symmetric(self) -> bool:
        """Whether the rank expects the same as it sends."""
        return self.sent == self.expected

    @classmethod
    def parse(cls, text: str) -> _Tensors:
        """Split the text, and remove what depends only on the number of peers."""
        device = "cpu"
        suffix = re.search(r" on (\w+)$", text)
        if suffix:
            device = suffix[1]
            text = text[: suffix.start()]
        sent, _, expected = text.partition(" -> ")
        expected = expected or sent
        return cls(sent=_simplify(sent), expected=_simplify(expected), device=device)


def _sent(description: Description) -> str:
    return _Tensors.parse(description.tensors).sent


def _simplify(text: str) -> str:
    text = re.sub(r" \d+ times$", "", text)
    text = re.sub(rf"(?<!\w)\(({_SPEC.pattern})\)", r"\1", text)  # One tensor needs no parentheses.
    # Metadata is described only by the signature of its pytree, which is empty for a tensor.
    return text or "a single tensor"


def _structures(text: str) -> set[str]:
    """Return the signatures of the pytrees. That of a single tensor is empty."""
    signatures = set()
    for channel in text.split(" | "):
        if channel.startswith("..."):  # This stands for the channels that were left out.
            continue
        _, _, signature = channel.partition(" as ")
        signatures.add(signature.rstrip(")"))
    return signatures


def _dtypes_differ(sent: str, expected: str) -> bool:
    ours = _SPEC.findall(sent)
    theirs = _SPEC.findall(expected)
    if len(ours) == len(theirs):
        return ours != theirs
    return set(ours) != set(theirs)


def _same_structure(name: str) -> str:
    remedy = "Pass pytrees with the same containers, keys and kinds of leaves on all ranks."
    return remedy + _or_describe(name)


def _same_dtypes(name: str) -> str:
    remedy = "Convert the tensors to the same dtype on all ranks, and use autocast on all or none."
    return remedy + _or_describe(name)


def _or_describe(name: str) -> str:
    if name in _WITH_LIKE:
        return f" If they are meant to differ, pass {_DISCOVER} or like=."
    if name in _WITH_ONLY_DISCOVER:
        return f" If they are meant to differ, pass {_DISCOVER}."
    return ""


def _same_shapes(name: str) -> str:
    if name in _WITH_LIKE:
        return (
            f"Pass {_DISCOVER} to {name} on all ranks, or give the incoming shapes with like=. If"
            " only the last batch is shorter, you can also drop it."
        )
    if name in _WITH_ONLY_DISCOVER:
        return f"Pass {_DISCOVER} to {name} on all ranks, or use the same shapes on all of them."
    if name == "ring_attention":
        return f"Only the sequence length may differ between ranks, and only with {_DISCOVER}."
    if name in ("all_gather", "gather", "all_to_all"):
        dims = "dim and cat_dim" if name == "all_to_all" else "dim"
        return (
            f"In {name}, only the size of {dims} may differ between ranks, so pad the other"
            " dimensions. With shapes='same', none may differ, so omit that option."
        )
    if name.startswith("halo_"):
        return (
            "These are the edges that the ranks exchange. Neighboring shards may differ in size"
            " only along the dimension in which they are neighbors."
        )
    return f"{name} needs the same shapes on all ranks, so pad the tensors or reduce them first."


def _name(description: Description) -> str:
    """Return the name of the operation without its options, such as ``shift``."""
    name, _, _ = description.operation.partition("(")
    return name


def _contrast(by_rank: dict[int, str]) -> str:
    """Format the values of two ranks, as in ``float32[2] on rank 0, but float32[3] on rank 1``."""
    parts = [f"{by_rank[rank]} on rank {rank}" for rank in sorted(by_rank)]
    return ", but ".join(parts)
