"""The model card's chart: each member's training loss and the merged model's held-out loss, by step."""

import io
from typing import TYPE_CHECKING

from gossamer.training.publish.model_card import TrainingRecord

if TYPE_CHECKING:
    from matplotlib.axes import Axes

LEGEND_ENTRIES_MAX = 10
"""The number of matplotlib's default colours. Further curves are drawn in grey."""


def draw_losses(record: TrainingRecord, title: str = "") -> bytes:
    """Return the chart as a PNG file. With a ``title`` it stands by itself, and has the members' shares too."""
    # Only exports need matplotlib, which takes a second to import.
    from matplotlib.figure import Figure
    from matplotlib.ticker import MaxNLocator

    panels = [
        draw for draw, data in ((_draw_training, record.curves), (_draw_held_out, record.held_out)) if data
    ]
    heights = [3.6] * bool(panels) + [1.5 + 0.25 * len(record.members)] * bool(title)
    figure = Figure(figsize=(5.5 * (2 if title else len(panels)), sum(heights)), layout="constrained")
    rows = figure.subfigures(len(heights), 1, height_ratios=heights, squeeze=False)[:, 0]
    charts = rows[0].subplots(1, len(panels), sharex=True, squeeze=False)[0] if panels else ()
    for draw, axes in zip(panels, charts, strict=True):
        draw(axes, record)
        axes.set(
            xlabel="step" + " (dotted: changes of plan)" * bool(record.change_marks), ylabel="loss per token"
        )
        axes.xaxis.set_major_locator(MaxNLocator(8, steps=[1, 2, 5, 10], integer=True))
        axes.grid(alpha=0.3)
        for step in record.change_marks:
            axes.axvline(step, color="grey", linestyle=":")
    if title:
        figure.suptitle(_drawable(title), fontsize="x-large", parse_math=False)
        _draw_shares(rows[-1].subplots(), record)
    image = io.BytesIO()
    figure.savefig(image, format="png", dpi=120)
    return image.getvalue()


def _draw_shares(axes: Axes, record: TrainingRecord) -> None:
    places, shares = range(len(record.members)), [each.share for each in record.members]
    axes.bar_label(axes.barh(places, shares), [f"{share:.1%}" for share in shares], padding=3)
    axes.set_yticks(places, [_drawable(each.label) for each in record.members], parse_math=False)
    axes.set(title="Share of the training", xticks=[], xmargin=0.08, ylim=(len(places) - 0.4, -0.6))


def _draw_training(axes: Axes, record: TrainingRecord) -> None:
    axes.set_title("Training loss of each member")
    for curve in record.curves[LEGEND_ENTRIES_MAX:]:
        axes.plot(curve.steps, curve.losses, color="lightgrey")
    named = record.curves[:LEGEND_ENTRIES_MAX]
    lines = [axes.plot(c.steps, c.losses, marker="." if len(c.steps) == 1 else "")[0] for c in named]
    for text in axes.legend(lines, [_drawable(curve.label) for curve in named], fontsize="small").get_texts():
        text.set_parse_math(False)


def _draw_held_out(axes: Axes, record: TrainingRecord) -> None:
    axes.set_title("Held-out loss of the shared model")
    axes.plot([point.step for point in record.held_out], [point.loss for point in record.held_out], "k.-")
    if (best := record.best) is not None:
        label = f"best: merge {best.merge:,}"
        axes.plot(best.step, best.loss, "go", markersize=11, fillstyle="none", label=label)
        axes.legend(fontsize="small")


def _drawable(label: str) -> str:
    """Leave out the characters that matplotlib's font lacks. A label still ends in the member's peer id."""
    from matplotlib.font_manager import FontProperties, findfont, get_font

    glyphs = get_font(findfont(FontProperties())).get_charmap()
    return "".join(char for char in label if ord(char) in glyphs).strip(" _")
