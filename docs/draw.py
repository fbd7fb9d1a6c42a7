"""Generate the figures in ``docs/images``. Run with ``python -m docs.draw``."""

from __future__ import annotations

from itertools import pairwise
from pathlib import Path

IMAGES = Path(__file__).parent / "images"
BLUE, ORANGE, DARK, GRAY = "#1c6fd1", "#d9560b", "#22384f", "#8a97a5"


def write_svg(name: str, width: int, height: int, *parts: str) -> None:
    """Write an SVG with a white background, so that it stays legible in dark mode."""
    arrows = "".join(
        f'<marker id="{color[1:]}" viewBox="0 0 8 8" refX="7" refY="4" markerWidth="11"'
        f' markerHeight="11" markerUnits="userSpaceOnUse" orient="auto">'
        f'<path d="M0 0 8 4 0 8z" fill="{color}"/></marker>'
        for color in (BLUE, ORANGE, GRAY)
    )
    (IMAGES / name).write_text(
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {width} {height}" width="{width}"'
        f' height="{height}" font-family="Helvetica, Arial, sans-serif" font-size="14"'
        f' text-anchor="middle"><defs>{arrows}</defs>\n'
        f'<rect width="{width}" height="{height}" rx="10" fill="white"/>\n'
        + "\n".join(parts)
        + "\n</svg>\n"
    )


def arrow(path: str, color: str) -> str:
    """Return a line with an arrowhead at its end."""
    return (
        f'<path d="{path}" fill="none" stroke="{color}" stroke-width="2.5"'
        f' marker-end="url(#{color[1:]})"/>'
    )


def label(x: float, y: float, text: str, color: str = DARK, style: str = "") -> str:
    """Return a text element centered on a point."""
    return f'<text x="{x}" y="{y + 5}" fill="{color}" {style}>{text}</text>'


def tensor(x: float, y: float, name: str, color: str) -> str:
    """Return a labeled box that represents a tensor in flight."""
    box = f'<rect x="{x - 13}" y="{y - 11}" width="26" height="22" rx="4" fill="{color}"/>'
    return box + label(x, y, name, "white", 'font-weight="bold"')


def draw_halo() -> None:
    """Draw the shards of a 2 x 2 mesh before and after a halo exchange."""
    colors = (BLUE, ORANGE, "#2b8a3e", "#7048a8")
    parts = [label(125, 28, "a tensor in four shards"), arrow("M226 187H302", GRAY)]
    parts.append(label(455, 28, "each shard with its halo"))

    def box(x: int, y: int, size: int, color: str, opacity: float = 1) -> str:
        return (
            f'<rect x="{x + 1}" y="{y + 1}" width="{size - 2}" height="{size - 2}" rx="2"'
            f' fill="{color}" opacity="{opacity}"/>'
        )

    for rank, color in enumerate(colors):
        row, column = divmod(rank, 2)
        whole, apart = (42 + 84 * column, 104 + 84 * row), (346 + 138 * column, 78 + 138 * row)
        for x, y in (whole, apart):
            parts += [box(x, y, 80, color), label(x + 40, y + 40, f"rank {rank}", "white")]
        for i in range(-1, 5):
            for j in range(-1, 5):
                if {i, j} & {-1, 4}:  # This is a halo cell. Cells outside the mesh are gray.
                    owner = ((4 * row + i) // 4, (4 * column + j) // 4)
                    inside = set(owner) <= {0, 1}
                    halo = colors[2 * owner[0] + owner[1]] if inside else GRAY
                    x, y = apart[0] + 20 * j, apart[1] + 20 * i
                    parts.append(box(x, y, 20, halo, 0.45 if inside else 0.2))
    write_svg("halo.svg", 620, 338, *parts)


def draw_exchange() -> None:
    """Draw a two-way exchange on a ring of four ranks."""
    xs, y = (110, 270, 430, 590), 106
    parts = [
        '<text x="350" y="38" font-family="Menlo, Consolas, DejaVu Sans Mono, monospace"'
        f' font-size="16" fill="{DARK}">exchange.exchange(<tspan fill="{ORANGE}">to_left=a</tspan>,'
        f' <tspan fill="{BLUE}">to_right=b</tspan>)</text>'
    ]
    for left, right in pairwise(xs):
        parts += [
            arrow(f"M{left + 30} {y - 14}H{right - 31}", BLUE),
            arrow(f"M{right - 30} {y + 14}H{left + 31}", ORANGE),
            tensor((left + right) / 2, y - 14, "b", BLUE),
            tensor((left + right) / 2, y + 14, "a", ORANGE),
        ]
    # The ends of the row are neighbors too.
    parts += [
        arrow("M620 92H670q14 0 14 14V204q0 14-14 14H30q-14 0-14-14V106q0-14 14-14H79", BLUE),
        arrow("M80 120H54q-12 0-12 12V174q0 12 12 12H646q12 0 12-12V132q0-12-12-12H621", ORANGE),
        tensor(350, 218, "b", BLUE),
        tensor(350, 186, "a", ORANGE),
    ]
    for rank, x in enumerate(xs):
        parts.append(f'<circle cx="{x}" cy="{y}" r="32" fill="{DARK}"/>')
        parts.append(label(x, y, f"rank {rank}", "white"))
    write_svg("exchange.svg", 700, 245, *parts)


def draw_call() -> None:
    """Draw the sequence of messages with which two ranks shift a small and a large tensor."""
    left, right = 190, 530
    parts = []
    for x, name in ((left, "rank 0"), (right, "rank 1")):
        parts.append(f'<path d="M{x} 44V452" stroke="{GRAY}" stroke-width="2"/>')
        parts.append(f'<rect x="{x - 45}" y="14" width="90" height="30" rx="8" fill="{DARK}"/>')
        parts.append(label(x, 29, name, "white", 'font-weight="bold"'))

    def both_ways(y: int, text: str, color: str) -> None:
        parts.append(label((left + right) / 2, y - 14, text, color))
        parts.append(arrow(f"M{left} {y}H{right - 2}", color))
        parts.append(arrow(f"M{right} {y + 14}H{left + 2}", color))

    def note(y: int, text: str, *, bold: bool = False) -> None:
        weight = 'font-weight="bold"' if bold else ""
        parts.append(label(left - 14, y, text, DARK, f'text-anchor="end" {weight}'))

    note(84, "shift(small)", bold=True)
    both_ways(84, "envelope 1: key, description, payload", BLUE)
    note(118, "compare keys, copy out")
    note(176, "shift(large)", bold=True)
    both_ways(176, "envelope 2: key, description", BLUE)
    note(210, "compare keys")
    both_ways(242, "payload, matched by order", BLUE)
    note(276, "wait")
    note(334, "backward", bold=True)
    both_ways(334, "envelope 3: backward of 2, absent gradients", ORANGE)
    both_ways(384, "gradients", ORANGE)
    both_ways(432, "envelope 4: backward of 1, with its gradients", ORANGE)
    write_svg("call.svg", 600, 468, *parts)


if __name__ == "__main__":
    IMAGES.mkdir(exist_ok=True)
    draw_halo()
    draw_exchange()
    draw_call()
