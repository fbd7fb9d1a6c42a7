"""Turns inline code that names a part of the library into a link to its entry in the reference.

The Markdown stays plain, so it also reads well on GitHub. A wrong link is worse than a missing one,
so the code must be a name or a call of a name, and the name must be unmistakable:

- A **dotted name** must be the end of the full name of exactly one entry, as ``Exchange.join`` and
  ``nn.ClipLoss`` are, and ``torch.gather`` and ``Trainer.fit`` are not. ``exchange.shift`` and
  ``self.ring.shift`` stand for ``Exchange.shift``.
- A **bare name** must be that of a class, a function or a member of ``Exchange``, and contain an
  underscore or a capital letter. A plain word such as ``exchange`` or ``gather`` may well be a
  variable or a function of torch. The constants below list the exceptions.
- Code that follows a possessive, as in "open_clip's ``ClipLoss``", belongs to someone else.

To get a link for a name that these rules leave alone, write ``exchange.gather`` for ``gather``.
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

# The guides always give these names to instances of these classes.
CLASS_OF_VARIABLE = {
    "exchange": "Exchange",
    "ring": "Exchange",
    "pending": "Pending",
    "local_params": "RankLocalParameters",
}
# These plain words have no other meaning in the guides.
OUR_WORDS = {"join", "shift", "simulate"}
# These pages document another join or shift.
PAGES_WITHOUT_OUR_WORDS = {"reference/functional", "reference/integration", "reference/topology"}
# torch.distributed has functions of the same names.
SHARED_NAMES = {"all_gather", "all_reduce", "all_to_all", "reduce_scatter"}
# These modules repeat the names of open_clip or of the methods, or have very general names.
MODULES_WITHOUT_BARE_NAMES = ("collectives.compat.", "collectives.functional.")
# This page quotes other libraries, which also have a ClipLoss or an all_gather.
PAGES_WITHOUT_BARE_NAMES = {"alternatives"}
# On these pages, a call such as gather(tree, dst) is always ours.
PAGES_OF_OPERATIONS = {"operations", "reference/operations"}


def find_entry(code: str, entries: Collection[str], page: str) -> str | None:
    """Return the entry that a piece of inline code names, or ``None`` if there is any doubt.

    Args:
        code: The text between the backticks.
        entries: The full names in the reference, such as ``collectives.Exchange.shift``.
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
    elif code.startswith("self."):  # This is an attribute of the reader's own class.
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
    """Return the last part of an entry's name, if the guides may use it on its own."""
    *_, owner, name = f".{entry}".split(".")
    is_member_of_other_class = owner[:1].isupper() and owner != "Exchange"
    if is_member_of_other_class or entry.startswith(MODULES_WITHOUT_BARE_NAMES):
        return None
    return name


def _can_become_link(code: nodes.Element, anchor: str) -> bool:
    """Return whether code is ours, and outside of headings, links and the entry that it names."""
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
    """Wrap the inline code of a page in links."""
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
