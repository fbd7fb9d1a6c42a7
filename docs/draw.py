"""Generate the figures in ``docs/images``. Run with ``python -m docs.draw``."""

from __future__ import annotations

from itertools import pairwise
from pathlib import Path

IMAGES = Path(__file__).parent / "images"
BLUE = "#1c6fd1"
ORANGE = "#d9560b"
GREEN = "#2b8a3e"
PURPLE = "#7048a8"
DARK = "#22384f"
GRAY = "#8a97a5"

# Keep most figures narrow so that they stay readable on a phone.
NARROW = 420
GALLERY_HEIGHT = 210
BOLD = 'font-weight="bold"'
RANK_CENTERS = (80, 210, 340)
RANK_COLORS = (BLUE, GREEN, PURPLE)


def write_svg(name: str, width: int, height: int, *parts: str) -> None:
    """Write an SVG with a white background, so that it stays legible in dark mode."""
    arrows = "".join(
        f'<marker id="{color[1:]}" viewBox="0 0 8 8" refX="7" refY="4" markerWidth="11"'
        f' markerHeight="11" markerUnits="userSpaceOnUse" orient="auto">'
        f'<path d="M0 0 8 4 0 8z" fill="{color}"/></marker>'
        for color in (BLUE, ORANGE, DARK, GRAY)
        if any(f"url(#{color[1:]})" in part for part in parts)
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
    """Return a text element centered at ``(x, y)``."""
    return f'<text x="{x}" y="{y + 5}" fill="{color}" {style}>{text}</text>'


def tensor(x: float, y: float, name: str, color: str) -> str:
    """Return a labeled box that represents a tensor in flight."""
    box = f'<rect x="{x - 13}" y="{y - 11}" width="26" height="22" rx="4" fill="{color}"/>'
    return box + label(x, y, name, "white", BOLD)


def rectangle(
    x: float, y: float, width: float, height: float, color: str, opacity: float = 1
) -> str:
    """Return a rectangle with its top-left corner at ``(x, y)``."""
    return (
        f'<rect x="{x}" y="{y}" width="{width}" height="{height}" rx="2" fill="{color}"'
        f' opacity="{opacity}"/>'
    )


def card(x: float, y: float, width: float, text: str, color: str) -> str:
    """Return a labeled box centered at ``(x, y)``."""
    return rectangle(x - width / 2, y - 14, width, 28, color) + label(x, y, text, "white")


def step(y: float, title: str, explanation: str) -> str:
    """Return the title and explanation that appear above one step in a figure."""
    first = label(16, y, title, style='text-anchor="start" font-weight="bold" font-size="15"')
    second = label(16, y + 19, explanation, style='text-anchor="start"')
    return first + second


def legend(y: float, forward: str, backward: str) -> list[str]:
    """Return a legend for the dark (forward) and orange (backward) arrows."""
    return [
        rectangle(16, y - 20, NARROW - 32, 1, GRAY),
        arrow(f"M16 {y}h30", DARK),
        label(54, y, forward, DARK, 'text-anchor="start"'),
        arrow(f"M16 {y + 22}h30", ORANGE),
        label(54, y + 22, backward, ORANGE, 'text-anchor="start"'),
    ]


def rank_names(y: float) -> list[str]:
    """Return a row of labels for three ranks."""
    return [
        label(x, y, f"rank {rank}", RANK_COLORS[rank], BOLD) for rank, x in enumerate(RANK_CENTERS)
    ]


def draw_halo() -> None:
    """Draw the shards of a 2 x 2 mesh before and after a halo exchange."""
    colors = (BLUE, ORANGE, GREEN, PURPLE)
    parts = [label(125, 28, "a tensor split into four shards"), arrow("M226 187H302", GRAY)]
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
        f' font-size="16" fill="{DARK}">ring.exchange(<tspan fill="{ORANGE}">to_left=a</tspan>,'
        f' <tspan fill="{BLUE}">to_right=b</tspan>)</text>'
    ]
    for left, right in pairwise(xs):
        parts += [
            arrow(f"M{left + 30} {y - 14}H{right - 31}", BLUE),
            arrow(f"M{right - 30} {y + 14}H{left + 31}", ORANGE),
            tensor((left + right) / 2, y - 14, "b", BLUE),
            tensor((left + right) / 2, y + 14, "a", ORANGE),
        ]
    # The ring wraps around, so connect the first and last ranks.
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
    """Draw the messages between a rank and its two neighbors in a shift, forward and backward."""
    columns = (170, 360, 550)
    parts = []
    for rank, x in enumerate(columns):
        parts.append(f'<path d="M{x} 44V340" stroke="{GRAY}" stroke-width="2"/>')
        parts.append(card(x, 30, 80, f"rank {rank}", DARK))

    heading = 'text-anchor="end" font-weight="bold"'
    parts.append(label(150, 92, "shift", BLUE, heading))
    parts.append(label(150, 236, "backward", ORANGE, heading))
    parts.append(label(150, 120, "compare the calls", DARK, 'text-anchor="end"'))
    parts.append(label(150, 264, "compare the calls", DARK, 'text-anchor="end"'))

    for left, right in pairwise(columns):
        middle = (left + right) / 2
        for y, color in ((88, BLUE), (232, ORANGE)):
            parts.append(label(middle, y - 14, "envelopes", color))
            parts.append(arrow(f"M{left} {y}H{right - 2}", color))
            parts.append(arrow(f"M{right} {y + 14}H{left + 2}", color))
        parts.append(label(middle, 146, "tensor", BLUE))
        parts.append(arrow(f"M{left} 160H{right - 2}", BLUE))
        parts.append(label(middle, 290, "gradient", ORANGE))
        parts.append(arrow(f"M{right} 304H{left + 2}", ORANGE))
    write_svg("call.svg", 610, 354, *parts)


def draw_context_parallel() -> None:
    """Draw one transformer layer, with a 12-token sequence split across three ranks."""
    centers = RANK_CENTERS
    owner_of_chunk = (0, 1, 2, 2, 1, 0)  # Each chunk contains two tokens.
    owners = [owner_of_chunk[token // 2] for token in range(12)]

    def shards(y: int) -> list[str]:
        """Return a row of token cards, grouped by rank."""
        cards = []
        for rank, center in enumerate(centers):
            tokens = [token for token, owner in enumerate(owners) if owner == rank]
            for position, token in enumerate(tokens):
                x = center - 42 + 28 * position
                cards.append(card(x, y, 26, str(token), RANK_COLORS[rank]))
        return cards

    parts = [
        step(
            24,
            "1. The sequence is split in zigzag order",
            "Pairing early and late tokens balances causal attention.",
        )
    ]
    for token, owner in enumerate(owners):
        parts.append(card(34 + 32 * token, 76, 30, str(token), RANK_COLORS[owner]))
    for chunk, owner in enumerate(owner_of_chunk):
        start = 50 + 64 * chunk
        end = centers[owner] + (-28 if chunk < 3 else 28)
        parts.append(
            f'<path d="M{start} 90C{start} 122 {end} 112 {end} 144" fill="none"'
            f' stroke="{RANK_COLORS[owner]}" stroke-width="1.5"/>'
        )
    parts += shards(158)
    parts += rank_names(186)

    parts.append(step(224, "2. Token-wise layers run locally", "They don't need to communicate."))
    for center, color in zip(centers, RANK_COLORS, strict=True):
        parts.append(card(center, 274, 110, "norm, MLP, ...", color))

    parts.append(
        step(
            320,
            "3. Keys and values are passed around the ring",
            "Queries stay put and see every key after two hops.",
        )
    )
    for rank, center in enumerate(centers):
        parts.append(card(center, 380, 60, "Q", RANK_COLORS[rank]))
    for rank, (left, right) in enumerate(pairwise(centers)):
        parts.append(arrow(f"M{left + 30} 374H{right - 31}", DARK))
        parts.append(arrow(f"M{left + 30} 387H{right - 31}", ORANGE))
        parts.append(label(left + 62, 361, "K, V", RANK_COLORS[rank], BOLD))
    # The last rank sends to the first.
    parts.append(
        arrow("M370 374H392q12 0 12 12V414q0 12-12 12H28q-12 0-12-12V386q0-12 12-12H49", DARK)
    )
    parts.append(arrow("M370 387H385q8 0 8 8V405q0 8-8 8H36q-8 0-8-8V395q0-8 8-8H49", ORANGE))
    parts.append(label(210, 439, "K, V", RANK_COLORS[2], BOLD))

    parts.append(
        step(
            472,
            "4. The logits stay sharded",
            "Any loss you compute matches a single-process run.",
        )
    )
    parts += shards(522)
    parts += legend(
        574, "forward: keys and values", "backward: their gradients continue to the owner"
    )
    write_svg("context_parallel.svg", NARROW, 616, *parts)


def draw_domain_parallel() -> None:
    """Draw convolution and normalization layers, with a 9-row image split across three ranks."""
    left = 104

    def pixels(y: int, row: int, opacity: float = 1) -> list[str]:
        """Return one pixel row of the image (a disk), in its rank's color or gray for padding."""
        is_padding = row not in range(9)
        color = GRAY if is_padding else RANK_COLORS[row // 3]
        cells = []
        for column in range(13):
            is_in_disk = (row - 4) ** 2 + (column - 6) ** 2 < 13
            shade = opacity if is_in_disk else 0.6 * opacity
            cells.append(rectangle(left + 11 * column, y, 10, 10, color, round(shade, 2)))
        return cells

    def shard(y: int, rank: int) -> list[str]:
        """Return a rank's label and its three rows of pixels."""
        cells = [label(38, y + 16, f"rank {rank}", RANK_COLORS[rank], BOLD)]
        for row in range(3):
            cells += pixels(y + 11 * row, 3 * rank + row)
        return cells

    def note(y: int, text: str) -> str:
        return label(296, y, text, style='text-anchor="start"')

    parts = [
        step(
            24,
            "1. The image is split by rows",
            "Feature maps are split too. Weights are replicated.",
        )
    ]
    for rank in range(3):
        top = 62 + 33 * rank
        parts += shard(top, rank)
        parts.append(note(top + 16, f"rows {3 * rank} to {3 * rank + 2}"))

    parts.append(
        step(
            190,
            "2. Convolutions exchange halos",
            "A 3 x 3 kernel needs one row from each neighbor.",
        )
    )
    tops = (242, 334, 426)
    for rank, top in enumerate(tops):
        parts += pixels(top - 14, 3 * rank - 1, opacity=0.5)
        parts += shard(top, rank)
        parts += pixels(top + 36, 3 * rank + 3, opacity=0.5)
    for upper, lower in pairwise(tops):
        # The upper rank's last row and the lower rank's first row each become the other's halo.
        for row, halo in ((upper + 27, lower - 9), (lower + 5, upper + 41)):
            parts.append(arrow(f"M248 {row}C294 {row} 294 {halo} 249 {halo}", DARK))
            parts.append(arrow(f"M102 {halo}C56 {halo} 56 {row} 101 {row}", ORANGE))
    parts.append(note(233, "padding"))
    parts.append(note(325, "halo from rank 0"))
    parts.append(note(350, "local rows"))
    parts.append(note(375, "halo from rank 2"))
    parts.append(note(467, "padding"))

    parts.append(
        step(
            502,
            "3. Normalization layers combine statistics",
            "Each rank only sends a few numbers per channel.",
        )
    )
    for rank, color in enumerate(RANK_COLORS):
        x = 80 + 130 * rank
        parts.append(card(x, 552, 116, "local statistics", color))
        parts.append(arrow(f"M{x - 22} 567V595", DARK))
        parts.append(arrow(f"M{x - 8} 595V567", DARK))
        parts.append(arrow(f"M{x + 8} 567V595", ORANGE))
        parts.append(arrow(f"M{x + 22} 595V567", ORANGE))
    parts.append(card(210, 610, 376, "mean and variance of the full image", DARK))
    parts += legend(
        662, "forward: halos and statistics", "backward: the owner sums their gradients"
    )
    write_svg("domain_parallel.svg", NARROW, 704, *parts)


def draw_global_batch() -> None:
    """Draw the logit matrix for six image-text pairs. Each of three ranks computes two rows."""
    left, top = 104, 66
    parts = [label(left + 125, 20, "texts from all ranks")]
    for column in range(6):
        x = left + 42 * column
        parts.append(card(x + 20, 46, 40, str(column), RANK_COLORS[column // 2]))
        for row in range(6):
            opacity = 1 if row == column else 0.25
            parts.append(rectangle(x, top + 19 * row, 40, 17, RANK_COLORS[row // 2], opacity))
    for rank, color in enumerate(RANK_COLORS):
        y = top + 10 + 38 * rank
        parts.append(label(64, y, f"rank {rank}'s", color, BOLD))
        parts.append(label(64, y + 15, "images", color))
    parts.append(label(left + 125, 194, "Dark cells are positives, light cells are negatives."))
    write_svg("global_batch.svg", NARROW, GALLERY_HEIGHT, *parts)


def draw_evaluation() -> None:
    """Draw seven samples, padded to nine to split across three ranks, and the gathered result."""
    samples = 7
    parts = rank_names(24)
    for position in range(9):
        batch, rank = divmod(position, 3)
        color = RANK_COLORS[rank] if position < samples else GRAY
        x = RANK_CENTERS[rank] + 34 * (batch - 1)
        parts.append(card(x, 54, 32, str(position % samples), color))
    parts.append(label(340, 82, "gray: duplicates"))
    parts.append(arrow("M210 78V136", DARK))
    parts.append(label(200, 106, "gather_samples", DARK, f'text-anchor="end" {BOLD}'))
    for sample in range(samples):
        parts.append(card(108 + 34 * sample, 158, 32, str(sample), RANK_COLORS[sample % 3]))
    parts.append(label(210, 190, "every sample exactly once, in order"))
    write_svg("evaluation.svg", NARROW, GALLERY_HEIGHT, *parts)


def draw_pipeline() -> None:
    """Draw a six-layer model split into three pipeline stages."""
    parts = rank_names(30)
    for rank, x in enumerate(RANK_CENTERS):
        parts.append(rectangle(x - 40, 48, 80, 72, RANK_COLORS[rank]))
        parts.append(label(x, 74, "layers", "white"))
        parts.append(label(x, 94, f"{2 * rank} and {2 * rank + 1}", "white"))
    for left, right in pairwise(RANK_CENTERS):
        parts.append(arrow(f"M{left + 40} 72H{right - 41}", DARK))
        parts.append(arrow(f"M{right - 40} 96H{left + 41}", ORANGE))
    parts += legend(
        164, "forward: permute sends the activations", "backward: autograd returns the gradients"
    )
    write_svg("pipeline.svg", NARROW, GALLERY_HEIGHT, *parts)


def draw_rank_local() -> None:
    """Draw three ranks with a shared trunk and one expert each, and the checkpoint they save."""
    parts = rank_names(24)
    for rank, x in enumerate(RANK_CENTERS):
        parts.append(card(x, 54, 110, "shared trunk", DARK))
        parts.append(card(x, 84, 110, f"expert {rank}", RANK_COLORS[rank]))
        parts.append(arrow(f"M{x} 102V130", GRAY))
    parts.append(rectangle(25, 134, 370, 64, GRAY, 0.2))
    parts.append(card(75, 156, 86, "trunk", DARK))
    for rank, color in enumerate(RANK_COLORS):
        parts.append(card(165 + 90 * rank, 156, 86, f"expert {rank}", color))
    parts.append(label(210, 184, "one checkpoint file"))
    write_svg("rank_local.svg", NARROW, GALLERY_HEIGHT, *parts)


def draw_ring_attention() -> None:
    """Draw three ranks passing their keys and values around the ring."""
    parts = rank_names(24)
    for rank, x in enumerate(RANK_CENTERS):
        parts.append(label(x, 46, f"tokens {4 * rank} to {4 * rank + 3}", RANK_COLORS[rank]))
        parts.append(card(x, 78, 76, "Q", RANK_COLORS[rank]))
        parts.append(card(x, 108, 76, "K, V", RANK_COLORS[rank]))
    for left, right in pairwise(RANK_CENTERS):
        parts.append(arrow(f"M{left + 38} 108H{right - 39}", DARK))
    # The last rank sends to the first.
    parts.append(
        arrow("M378 108H392q12 0 12 12V140q0 12-12 12H26q-12 0-12-12V120q0-12 12-12H41", DARK)
    )
    parts.append(label(210, 184, "Queries stay put while keys and values circulate."))
    write_svg("ring_attention.svg", NARROW, GALLERY_HEIGHT, *parts)


def draw_gradcheck() -> None:
    """Draw the result of the first example in ``howto/gradcheck.md`` as a bar chart."""
    ratios = {"image.weight": 0.5, "text.weight": 0.5, "scale": 1.0}
    left, full_width = 124, 264
    parts = [label(210, 26, "A gather that drops gradients, on two ranks", style=BOLD)]
    for row, (name, ratio) in enumerate(ratios.items()):
        y = 68 + 38 * row
        color = GREEN if ratio == 1 else ORANGE
        width = ratio * full_width
        parts.append(label(left - 10, y, name, style='text-anchor="end"'))
        parts.append(rectangle(left, y - 14, full_width, 28, GRAY, 0.2))
        parts.append(card(left + width / 2, y, width, f"{ratio}x", color))
    parts.append(label(left + full_width / 2, 184, "gradient relative to a single process"))
    write_svg("gradcheck.svg", NARROW, GALLERY_HEIGHT, *parts)


def draw_split_sample() -> None:
    """Draw a text sequence, an image and a video, each split across three ranks."""

    def frame(x: int, y: int, band_height: int) -> list[str]:
        """Return an image with a white outline, split into one horizontal band per rank."""
        size = 3 * band_height
        bands = [rectangle(x - 2, y - 2, size + 3, size + 3, "white")]
        for rank, color in enumerate(RANK_COLORS):
            bands.append(rectangle(x, y + band_height * rank, size - 1, band_height - 1, color))
        return bands

    parts = []
    for x, name in zip(RANK_CENTERS, ("one sequence", "one image", "one video"), strict=True):
        parts.append(label(x, 24, name, style=BOLD))
    for token, owner in enumerate((0, 0, 1, 1, 2, 2, 2, 2, 1, 1, 0, 0)):  # Zigzag order.
        line, column = divmod(token, 4)
        parts.append(card(35 + 30 * column, 62 + 34 * line, 28, str(token), RANK_COLORS[owner]))
    parts += frame(161, 47, band_height=33)
    for depth in (2, 1, 0):
        parts += frame(291 + 12 * depth, 71 - 12 * depth, band_height=25)
    parts.append(rectangle(16, 164, NARROW - 32, 1, GRAY))
    for rank, color in enumerate(RANK_COLORS):
        parts.append(rectangle(96 + 84 * rank, 180, 14, 14, color))
        parts.append(label(136 + 84 * rank, 187, f"rank {rank}", color, BOLD))
    write_svg("split_sample.svg", NARROW, GALLERY_HEIGHT, *parts)


if __name__ == "__main__":
    IMAGES.mkdir(exist_ok=True)
    draw_halo()
    draw_exchange()
    draw_call()
    draw_context_parallel()
    draw_domain_parallel()
    draw_global_batch()
    draw_evaluation()
    draw_pipeline()
    draw_rank_local()
    draw_ring_attention()
    draw_gradcheck()
    draw_split_sample()
