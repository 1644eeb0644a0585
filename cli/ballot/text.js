"use strict";
// Shows untrusted text. Each line has the direction of most of its letters, and numbers and addresses keep theirs.
const ADDRESS = /((?:\+|\(\+?)?\p{Nd}(?:\)?[ \u00a0.-]?\(?\p{Nd}){6,}|(?:https?:\/\/|www\.|\w[\w.-]{0,63}\.[a-z]{2,}\/)[!-~]*[\w/]|[\w.+-]{0,64}@\w(?:[\w.-]*\w)?)/u;
const RIGHT_TO_LEFT = /[\u0590-\u08ff\ufb1d-\ufdff\ufe70-\ufefc\u{10800}-\u{10fff}\u{1e800}-\u{1efff}]/u;
const made = (tag, properties) => Object.assign(document.createElement(tag), properties);

function directionOf(text) {
  const letters = text.split(ADDRESS).filter((_, at) => at % 2 === 0).join("").match(/\p{L}/gu) || [];
  const lead = 2 * letters.filter((each) => RIGHT_TO_LEFT.test(each)).length - letters.length;
  return lead ? (lead > 0 ? "rtl" : "ltr") : document.dir;
}

function addressOf(text, isLink) {
  const isNumber = !/[a-z@]/.test(text);
  const shown = made(isNumber ? "bdo" : "bdi", { dir: "ltr", textContent: text });
  if (!isLink || /^@|^\d+[.-]\d\d?[.-]\d{2,4}$/.test(text)) return shown; // A user's name, or a date.
  // The digits of India's scripts begin at a code that ends in 6, and the others at one that ends in 0.
  const digits = text.replace(/\p{Nd}/gu, (each) => (each.codePointAt(0) - 6 * /[\u0966-\u0def]/.test(each)) % 16);
  const scheme = text.includes("://") ? "" : /^[^/]*@/.test(text) ? "mailto:" : "https://";
  const link = made("a", { href: isNumber ? `tel:${digits.replace(/[^+\d]/g, "")}` : scheme + text, target: "_blank", rel: "noreferrer" });
  link.append(shown);
  return link;
}

// Of Markdown, only headings, bullets and bold text are shown as such, and not in code.
function fill(element, text, hasLinks = false) {
  let isCode = false;
  const lines = text.split("\n").map((source) => {
    const line = made("span", { dir: directionOf(source), className: "line" });
    if (source.startsWith("```")) isCode = !isCode;
    const marked = source.replace(/^#{1,6} +\**(.+?)\**$/, "**$1**").replace(/^( *)[*-] /, "$1• ");
    (isCode ? [source] : marked.split(/\B\*\*(\S[^*]*)\*\*\B/)).forEach((piece, isBold) => {
      const parent = isBold % 2 ? line.appendChild(made("strong")) : line;
      parent.append(...piece.split(ADDRESS).map((each, at) => (at % 2 ? addressOf(each, hasLinks) : each)));
    });
    return line;
  });
  element.replaceChildren(...lines);
}
