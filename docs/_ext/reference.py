"""Adds types, summary tables and the operations' source links to what autodoc generates."""

from __future__ import annotations

import ast
import inspect
import re
import sys
from contextlib import suppress
from functools import cache
from importlib.util import resolve_name
from types import SimpleNamespace
from typing import TYPE_CHECKING, TypeVar, get_type_hints

from docutils import nodes
from sphinx import addnodes
from sphinx.pycode import ModuleAnalyzer
from sphinx.util.docutils import SphinxDirective
from sphinx.util.inspect import signature_from_str, stringify_signature
from sphinx.util.typing import stringify_annotation
from torch.distributed import ProcessGroup

import collectives

if TYPE_CHECKING:
    from collections.abc import Callable

    from sphinx.application import Sphinx

# ---- types ---------------------------------------------------------------------------------------

# Sphinx shows only the last part of a name that starts with a tilde.
SPELLINGS = {
    r"~(typing|collections\.abc)\.": "",
    r"Callable\[\[\.\.\.\]": "Callable[...",
    r"~torch\.device": "torch.device",
    r"~networkx\.[a-z.]+": "networkx.",  # It also has a class Graph.
    r"~?numpy\.ndarray\[.*\]": "numpy.ndarray",
    r"_LightningTrainer": "_Trainer",
    r"~adapters\.\w+\._": "",  # A protocol such as _Fabric stands for the class of that name.
    r"~[\w.]+\.([A-Z])\b": r"\1",  # This is a type variable.
}


@cache
def _names_for_annotations(module_name: str) -> dict[str, object]:
    """Return the names that a type checker sees in a module.

    Autodoc cannot evaluate annotations whose names are imported under ``TYPE_CHECKING``. It would
    show a private alias such as ``Axis`` instead of ``str | int | None``.
    """
    module = sys.modules[module_name]
    names = {"ProcessGroup": ProcessGroup, **vars(module)}  # Aliases refer to it by its name.
    for statement in ast.parse(inspect.getsource(module)).body:
        if isinstance(statement, ast.If) and ast.unparse(statement.test) == "TYPE_CHECKING":
            for line in statement.body:
                _execute(line, names, module.__package__)

    # Module says more to a reader than a type variable M that is bound to it.
    for name, value in names.items():
        if isinstance(value, TypeVar) and isinstance(value.__bound__, type):
            names[name] = value.__bound__
    return names


def _execute(line: ast.stmt, names: dict[str, object], package: str | None) -> None:
    """Run a line from under ``TYPE_CHECKING``, unless it needs a package that is not installed."""
    try:
        exec(ast.unparse(line), names)
    except ImportError:
        if isinstance(line, ast.ImportFrom) and line.level > 0:
            # Our other module also defines these names only for type checkers.
            other_module = resolve_name("." * line.level + (line.module or ""), package)
            for alias in line.names:
                names[alias.name] = _names_for_annotations(other_module)[alias.name]


def _format_type(annotation: object, module_name: str) -> str:
    """Return an annotation with its aliases expanded, in the form from which Sphinx makes links."""
    if annotation is inspect.Signature.empty:
        return ""
    holder = SimpleNamespace(__annotations__={"value": annotation})
    with suppress(NameError, TypeError):  # What only a type checker understands stays as written.
        annotation = get_type_hints(holder, _names_for_annotations(module_name))["value"]
    text = stringify_annotation(annotation, "smart")
    for pattern, replacement in SPELLINGS.items():
        text = re.sub(pattern, replacement, text)
    return text


def add_types(
    _app: Sphinx,
    kind: str,
    _name: str,
    documented: Callable[..., object],
    _options: object,
    untyped: str | None,
    _return_type: str | None,
) -> tuple[str, str] | None:
    """Return the parameters and the return type of an entry. Overloads are not shown."""
    if not untyped or kind not in ("class", "function", "method"):
        return None
    if kind == "class" and untyped == "()":  # A page writes this to hide a private constructor.
        return "", ""

    declared = inspect.signature(documented)
    shown = signature_from_str(untyped)
    parameters = []
    for name, parameter in shown.parameters.items():
        annotation = _format_type(declared.parameters[name].annotation, documented.__module__)
        parameters.append(parameter.replace(annotation=annotation or parameter.empty))
    typed = stringify_signature(shown.replace(parameters=parameters))
    if kind == "class":
        return typed, ""
    return typed, _format_type(declared.return_annotation, documented.__module__)


def add_type_of_property(
    _app: Sphinx, _kind: str, _name: str, documented: object, _options: object, lines: list[str]
) -> None:
    """Append the type to the docstring of a property, which has no signature to show it."""
    if isinstance(documented, property) and documented.fget is not None:
        annotation = inspect.signature(documented.fget).return_annotation
        lines += ["", f":rtype: {_format_type(annotation, documented.fget.__module__)}"]


# ---- summary tables ------------------------------------------------------------------------------


class Summary(SphinxDirective):
    """A table of the entries on this page, or of the members of the class that is its argument."""

    optional_arguments = 1

    def run(self) -> list[nodes.Node]:
        """Return an empty table, because the entries further down have not been read yet."""
        columns = [nodes.colspec(colwidth=1), nodes.colspec(colwidth=2)]
        body = nodes.tbody(summary_of="".join(self.arguments))
        group = nodes.tgroup("", *columns, body, cols=2)
        return [nodes.table("", group, classes=["summary"])]


def fill_summaries(_app: Sphinx, doctree: nodes.document) -> None:
    """Give each summary table a row per entry, with the first paragraph of its docstring."""
    tables = [body for body in doctree.findall(nodes.tbody) if "summary_of" in body]
    for table in tables:
        for signature, content in doctree.findall(addnodes.desc):
            owner, _, name = signature["fullname"].rpartition(".")
            if owner != table["summary_of"]:
                continue
            link = nodes.reference("", "", nodes.literal(text=name), refid=signature["ids"][0])
            name_cell = nodes.entry("", nodes.paragraph("", "", link))
            table.append(nodes.row("", name_cell, nodes.entry("", *_first_paragraph(content))))


def _first_paragraph(content: nodes.Element) -> list[nodes.Element]:
    for child in content.children:
        if isinstance(child, nodes.paragraph) and not child.astext().startswith("Bases: "):
            return [child.deepcopy()]
    return []


# ---- source links --------------------------------------------------------------------------------


def find_source(_app: Sphinx, module_name: str) -> tuple[str, dict[str, tuple[str, int, int]]]:
    """Return a module's code and its definitions, among which ``shift`` is ``Exchange.shift``."""
    analyzer = ModuleAnalyzer.for_module(module_name)
    analyzer.analyze()
    definitions = dict(analyzer.tags)
    for name, member in vars(collectives.Exchange).items():
        is_defined_here = getattr(member, "__module__", None) == module_name
        if is_defined_here and name in definitions:
            definitions[f"Exchange.{name}"] = definitions[name]
    return analyzer.code, definitions


def remove_links_from_source(
    _app: Sphinx, page: str, _template: str, context: dict[str, str], _doctree: object
) -> None:
    """Remove viewcode's links back to the entries, which are dead if two packages share a file."""
    if page.startswith("_modules/"):
        context["body"] = re.sub(r'<a class="viewcode-back".*?</a>\n?', "", context["body"])


def setup(app: Sphinx) -> None:
    """Register the extension."""
    app.add_directive("summary", Summary)
    app.connect("autodoc-process-signature", add_types)
    app.connect("autodoc-process-docstring", add_type_of_property)
    app.connect("doctree-read", fill_summaries)
    app.connect("viewcode-find-source", find_source)
    app.connect("html-page-context", remove_links_from_source)
