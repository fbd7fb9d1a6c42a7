"""Extends autodoc's output with types, summary tables and source links for the operations."""

from __future__ import annotations

import ast
import inspect
import re
import sys
from annotationlib import Format, call_evaluate_function
from contextlib import suppress
from functools import cache
from importlib.util import resolve_name
from types import SimpleNamespace
from typing import TYPE_CHECKING, TypeAliasType, TypeVar, get_type_hints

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

# Regex substitutions that control how types are displayed. If a name starts with a tilde, Sphinx
# only shows its last component.
SPELLINGS = {
    r"~(typing|collections\.abc)\.": "",
    r"Callable\[\[\.\.\.\]": "Callable[...",
    r"~torch\.device": "torch.device",
    r"~networkx\.[a-z.]+": "networkx.",  # Keep the prefix, since we also have a Graph class.
    r"NetworkxGraph": "networkx.Graph",
    r"~?numpy\.ndarray\[.*\]": "numpy.ndarray",
    r"_LightningTrainer": "_Trainer",
    r"~adapters\.\w+\._": "",  # Show a protocol like _Fabric as the class it describes.
    r"~[\w.]+\.([A-Z])\b": r"\1",  # Show type variables without their module.
}


@cache
def _names_for_annotations(module_name: str) -> dict[str, object]:
    """Return a module's namespace, including the names that only exist for type checkers.

    Autodoc can't evaluate annotations that use names imported under ``TYPE_CHECKING``. Without
    these names, it would show a private alias like ``Axis`` instead of ``str | int | None``.
    """
    module = sys.modules[module_name]
    # Always include ProcessGroup, because type aliases use it as a forward reference.
    names = {"ProcessGroup": ProcessGroup, **vars(module)}
    for statement in ast.parse(inspect.getsource(module)).body:
        if isinstance(statement, ast.If) and ast.unparse(statement.test) == "TYPE_CHECKING":
            for line in statement.body:
                _execute(line, names, module.__package__)

    # Replace type variables with their bounds, since `Module` is more informative than `M`.
    for name, value in names.items():
        if isinstance(value, TypeVar) and isinstance(value.__bound__, type):
            names[name] = value.__bound__
    # Sphinx would show Received[R, L] as just Received. Without these names, it stays as written.
    for parameter in collectives.Received.__type_params__:
        names.pop(parameter.__name__, None)
    return names


def _execute(line: ast.stmt, names: dict[str, object], package: str | None) -> None:
    """Run a statement from a ``TYPE_CHECKING`` block, skipping it if a package is missing."""
    try:
        exec(ast.unparse(line), names)
    except ImportError:
        if isinstance(line, ast.ImportFrom) and line.level > 0:
            # The module we're importing from also defines these names under TYPE_CHECKING.
            other_module = resolve_name("." * line.level + (line.module or ""), package)
            for alias in line.names:
                names[alias.name] = _names_for_annotations(other_module)[alias.name]


def _evaluate(annotation: object, module_name: str) -> object:
    """Evaluate an annotation, replacing each ``type`` alias with its definition."""
    names = dict(_names_for_annotations(module_name))
    for name in re.findall(r"(?<![\w.])\w+", str(annotation)):
        alias = names.get(name)
        if isinstance(alias, TypeAliasType) and not alias.__type_params__:
            # Don't use __value__, which can't see the names that only exist for type checkers.
            definition = call_evaluate_function(alias.evaluate_value, Format.STRING)
            names[name] = _evaluate(definition, str(alias.__module__))
    holder = SimpleNamespace(__annotations__={"value": annotation})
    return get_type_hints(holder, names)["value"]


def _format_type(annotation: object, module_name: str) -> str:
    """Expand the aliases in an annotation, and format it so that Sphinx can link the types."""
    if annotation is inspect.Signature.empty:
        return ""
    with suppress(NameError, TypeError):  # If it can't be evaluated at runtime, leave it as is.
        annotation = _evaluate(annotation, module_name)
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
    """Return an entry's annotated parameter list and return type, ignoring any overloads."""
    if not untyped or kind not in ("class", "function", "method"):
        return None
    if kind == "class" and untyped == "()":  # Pages use "()" to hide a private constructor.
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
    """Append a property's type to its docstring, since there's no signature to show it in."""
    if isinstance(documented, property) and documented.fget is not None:
        annotation = inspect.signature(documented.fget).return_annotation
        lines += ["", f":rtype: {_format_type(annotation, documented.fget.__module__)}"]


# ---- summary tables ------------------------------------------------------------------------------


class Summary(SphinxDirective):
    """A directive that lists this page's entries in a table, or a class's members if given one."""

    optional_arguments = 1

    def run(self) -> list[nodes.Node]:
        """Return an empty placeholder table, since the entries below haven't been parsed yet."""
        columns = [nodes.colspec(colwidth=1), nodes.colspec(colwidth=2)]
        body = nodes.tbody(summary_of="".join(self.arguments))
        group = nodes.tgroup("", *columns, body, cols=2)
        return [nodes.table("", group, classes=["summary"])]


def fill_summaries(_app: Sphinx, doctree: nodes.document) -> None:
    """Fill in the summary tables with each entry's name and first docstring paragraph."""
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
    """Return a module's source code and the location of each definition, for viewcode.

    Operations like ``shift`` are defined as module-level functions, so we also list them under
    their method names (``Exchange.shift``).
    """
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
    """Remove viewcode's links back to the docs, which break when two packages share a file."""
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
