// Chart helpers: axis ticks at round numbers, and paths downsampled to the pixel grid.

/** Return ticks for a log scale from `low` to `high`. A range within one decade gets at most `most` ticks. */
export function marks(low, high, most) {
  if (high > 10 * low) {
    const powers = range(Math.floor(Math.log10(low)), Math.log10(high), 1).map((power) => 10 ** power);
    const factors = high > 1000 * low ? [1] : [1, 2, 5];
    const ticks = powers.flatMap((power) => factors.map((factor) => factor * power));
    return ticks.filter((each) => each >= low && each <= high);
  }
  return evenMarks(low, high, most);
}

export function evenMarks(low, high, most) {
  const rough = (high - low) / most || 1;
  const power = 10 ** Math.floor(Math.log10(rough));
  const step = [1, 2, 5, 10].map((times) => times * power).find((each) => each >= rough * 0.999);
  return range(low, high, step);
}

/** Return about `most` ticks for an axis of steps from 0 to `last`. */
export const stepMarks = (last, most) => evenMarks(0, last, Math.max(1, Math.min(most, last)));

function range(low, high, step) {
  const first = Math.ceil(low / step);
  return Array.from({ length: Math.max(0, Math.floor(high / step) - first + 1) }, (_, at) => (first + at) * step);
}

/** Return an SVG path through the points `x(at)`, `y(at)`, keeping the lowest and highest of each pixel column. */
export function path(length, x, y) {
  const corners = [];
  let column = NaN;
  let low = null;
  let high = null;
  const close = () => {
    if (low === null) return;
    for (const [across, down] of low.at === high.at ? [low.place] : ordered(low, high)) {
      corners.push(`${across.toFixed(1)} ${down.toFixed(1)}`);
    }
  };
  for (let at = 0; at < length; at += 1) {
    const place = [x(at), y(at)];
    if (Math.round(place[0]) !== column) {
      close();
      column = Math.round(place[0]);
      low = high = { at, place };
    } else if (place[1] < low.place[1]) low = { at, place };
    else if (place[1] > high.place[1]) high = { at, place };
  }
  close();
  return corners.length ? `M${corners.join("L")}` : "";
}

const ordered = (a, b) => (a.at < b.at ? [a.place, b.place] : [b.place, a.place]);
