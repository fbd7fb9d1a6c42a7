"""Automatically links API names in inline code to their entries in the API reference.

This keeps link markup out of the Markdown, so it also reads well on GitHub. A wrong link is worse
than a missing one, so we only link code that's a name or a call, and only if it's unambiguous:

- A **dotted name** must match the end of exactly one entry's fully qualified name. For example,
  ``Exchange.join`` and ``nn.ClipLoss`` are linked, but ``torch.gather`` and ``Trainer.fit`` aren't.
  ``exchange.shift`` and ``self.ring.shift`` are treated as ``Exchange.shift``.
- A **bare name** must refer to a class, a function or an ``Exchange`` member, and must contain an
  underscore or a capital letter. A plain word like ``exchange`` or ``gather`` could easily be a
  variable or a PyTorch function. The constants below list the exceptions to this rule.
- Code that follows a possessive, like "open_clip's ``ClipLoss``", is assumed to refer to another
  library and isn't linked.

If these rules skip a name that you want linked, qualify it, e.g. write ``exchange.gather`` instead
of ``gather``.
"""

from __future__ import annotations

import re
from typing import TYPE_CHECKING

from docutils import nodes
from sphinx import addnodes
from sphinx.util.nodes import make_refnode

if TYPE_CHECKING:
    from collections.abc import Collection

    from sphinx.application import Sphinx

NAME_OR_CALL = re.compile(r"(?:self\.)?(?P<name>\w+(?:\.\w+)*)(?P<arguments>\(.*\))?")
POSSESSIVE = re.compile(r"['\u2019]s\s$")

# Variable names that the guides use by convention, mapped to the variable's class.
CLASS_OF_VARIABLE = {
    "exchange": "Exchange",
    "ring": "Exchange",
    "pending": "Pending",
    "local_params": "RankLocalParameters",
}
# Plain words that are safe to link, because the guides only use them to refer to our API.
OUR_WORDS = {"join", "shift", "simulate"}
# Don't link OUR_WORDS on these pages, which document a different `join` or `shift`.
PAGES_WITHOUT_OUR_WORDS = {"reference/functional", "reference/integration", "reference/topology"}
# These names are ambiguous, because torch.distributed also uses them.
SHARED_NAMES = {"all_gather", "all_reduce", "all_to_all", "reduce_scatter"}
# Names in these modules are only linked when qualified, because they're either very generic or
# also used by open_clip or by Exchange's methods.
MODULES_WITHOUT_BARE_NAMES = ("collectives.compat.", "collectives.functional.")
# Don't link bare names on these pages. They discuss other libraries that also have a ClipLoss or an
# all_gather.
PAGES_WITHOUT_BARE_NAMES = {"alternatives", "howto/porting"}
# On these pages, a call like gather(tree, dst) always refers to one of our operations.
PAGES_OF_OPERATIONS = {"operations"}


def find_entry(code: str, entries: Collection[str], page: str) -> str | None:
    """Return the API entry that inline code refers to, or ``None`` if there's no clear match.

    Args:
        code: The text between the backticks.
        entries: The fully qualified names in the reference, e.g. ``collectives.Exchange.shift``.
        page: The page that contains the code, such as ``howto/lightning``.
    """
    match = NAME_OR_CALL.fullmatch(code)
    if match is None:
        return None
    name = match["name"]

    if "." in name:
        first, _, rest = name.partition(".")
        owner = CLASS_OF_VARIABLE.get(first, first)
        candidates = [entry for entry in entries if f".{entry}".endswith(f".{owner}.{rest}")]
    elif code.startswith("self."):  # An attribute of the user's class, not part of our API.
        return None
    elif _is_unmistakable(name, page, is_call=match["arguments"] is not None):
        candidates = [entry for entry in entries if _bare_name(entry) == name]
    else:
        return None
    return candidates[0] if len(candidates) == 1 else None


def _is_unmistakable(name: str, page: str, *, is_call: bool) -> bool:
    if page in PAGES_WITHOUT_BARE_NAMES:
        return False
    if page in PAGES_OF_OPERATIONS and is_call:
        return True
    is_plain_word = name.islower() and "_" not in name
    if is_plain_word:
        return name in OUR_WORDS and page not in PAGES_WITHOUT_OUR_WORDS
    return name not in SHARED_NAMES


def _bare_name(entry: str) -> str | None:
    """Return an entry's unqualified name, or ``None`` if it's only linked when qualified."""
    *_, owner, name = f".{entry}".split(".")
    is_member_of_other_class = owner[:1].isupper() and owner != "Exchange"
    if is_member_of_other_class or entry.startswith(MODULES_WITHOUT_BARE_NAMES):
        return None
    return name


def _can_become_link(code: nodes.Element, anchor: str) -> bool:
    """Return whether this inline code can be linked, given where it appears.

    We skip code that follows a possessive, since it refers to another library. We also skip code
    inside a heading, a signature, an existing link, or the entry that the link would point to.
    """
    before = code.previous_sibling()
    if before is not None and POSSESSIVE.search(before.astext()):
        return False
    parent = code.parent
    while parent is not None:
        if isinstance(parent, (nodes.title, nodes.reference, addnodes.desc_signature)):
            return False
        if isinstance(parent, addnodes.desc) and anchor in parent[0]["ids"]:
            return False
        parent = parent.parent
    return True


def add_links(app: Sphinx, doctree: nodes.document, page: str) -> None:
    """Link the API names in a page's inline code to their reference entries."""
    objects = app.env.domains.python_domain.objects
    entries = {name: entry for name, entry in objects.items() if not entry.aliased}
    for code in list(doctree.findall(nodes.literal)):
        name = find_entry(code.astext(), entries, page)
        if name is None:
            continue
        entry = entries[name]
        if _can_become_link(code, entry.node_id):
            link = make_refnode(
                app.builder, page, entry.docname, entry.node_id, code.deepcopy(), name
            )
            code.parent.replace(code, link)


def setup(app: Sphinx) -> None:
    """Register the extension."""
    app.connect("doctree-resolved", add_links)
