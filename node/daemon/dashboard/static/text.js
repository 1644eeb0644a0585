// Number formatting and DOM helpers. The page only ever inserts text, never markup.

const UNITS = ["B", "KiB", "MiB", "GiB", "TiB"];

export function bytes(count) {
  let unit = 0;
  while (count >= 1024 && unit < UNITS.length - 1) {
    count /= 1024;
    unit += 1;
  }
  return `${count.toFixed(unit ? 1 : 0)} ${UNITS[unit]}`;
}

export function duration(seconds) {
  const whole = Math.max(0, Math.floor(seconds));
  const two = (number) => String(number).padStart(2, "0");
  if (whole < 60) return `${whole}s`;
  if (whole < 3600) return `${Math.floor(whole / 60)}m${two(whole % 60)}s`;
  if (whole < 86400) return `${Math.floor(whole / 3600)}h${two(Math.floor((whole % 3600) / 60))}m`;
  return `${Math.floor(whole / 86400)}d${two(Math.floor((whole % 86400) / 3600))}h`;
}

export const count = (number) => Math.round(number).toLocaleString("en");

/** Format a loss or a logged value. Very small and very large ones use scientific notation. */
export function loss(value) {
  if (value == null) return "–";
  const size = Math.abs(value);
  return size && (size < 1e-3 || size >= 1e6) ? value.toExponential(2) : value.toFixed(4);
}

export const speed = (value) => (value < 10 ? String(Number(value.toPrecision(2))) : count(value));

export function plural(number, word) {
  return `${count(number)} ${word}${number === 1 ? "" : "s"}`;
}

/** Create an HTML element that contains `text`. */
export function element(tag, text = "", className = "") {
  const made = document.createElement(tag);
  made.textContent = text;
  made.className = className;
  return made;
}

/** Create an SVG element. */
export function shape(tag, attributes = {}, text = "") {
  const made = document.createElementNS("http://www.w3.org/2000/svg", tag);
  for (const [name, value] of Object.entries(attributes)) made.setAttribute(name, value);
  made.textContent = text;
  return made;
}

/** Unlike `disabled`, this leaves the keyboard's focus on the button. */
export function setUsable(button, isUsable) {
  button.ariaDisabled = String(!isUsable);
}

export const isUsable = (button) => button.ariaDisabled !== "true";

/** Run `change`. If that hides the focused control, move the focus to the first that is left in `group`. */
export function keepingFocus(group, change) {
  const focused = document.activeElement;
  change();
  if (group.contains(focused) && !focused.checkVisibility()) {
    ([...group.querySelectorAll("button, input")].find((each) => each.checkVisibility()) ?? group).focus();
  }
}
