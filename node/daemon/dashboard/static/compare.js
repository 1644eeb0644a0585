// The output of the base and the tuned model side by side, for a typed question or beginning, or a held-out one.

import { setWithCommands } from "./details.js";
import { element, isUsable, keepingFocus, setUsable } from "./text.js";
import { NO_ANSWER, post } from "./token.js";

const SIDES = ["base", "tuned"];
const ENDINGS = { length: "Cut off at the length limit.", context: "Cut off: the context is full." };
const EMPTY = "The model wrote nothing.";
const HINTS = {
  chat: "Type a question",
  sample: "Begin a text",
  "chat,sample": "Ask, or begin a text",
};
const EXAMPLE_WEIGHTS = { base: "the weights before training", tuned: "the weights that the result describes" };

export class Comparison {
  constructor(section) {
    this.section = section;
    this.find = (selector) => section.querySelector(selector);
    this.input = this.find("input");
    this.submits = [...section.querySelectorAll("form [value]")];
    /** The AbortController of the question that is being answered. */
    this.asking = null;
    /** Identifies the examples that are shown or offered. */
    this.examples = "";
    /** The notes that show an error. */
    this.errors = new Set();
    this.find("form").addEventListener("submit", (event) => {
      event.preventDefault();
      const button = event.submitter?.hidden ? this.submits.find((each) => !each.hidden) : event.submitter;
      if (isUsable(button) && this.input.value.trim()) this.ask(button.value, this.input.value);
    });
    this.find(".stop").addEventListener("click", () => this.asking.abort());
    this.find(".reveal").addEventListener("click", ({ target }) => isUsable(target) && this.loadExamples());
  }

  show(scene, mayAct, situation) {
    if (situation !== this.situation) for (const selector of this.errors) this.say(selector, "");
    this.situation = situation;
    const paused = `The model is not loaded during a pause. To load it: ${scene.commands.resume}`;
    this.say(".paused", scene.is_paused ? paused : "");
    for (const button of this.submits) button.hidden = !scene.actions.includes(button.value);
    const offered = this.submits.filter((button) => !button.hidden).map((button) => button.value);
    this.section.hidden = !offered.length;
    this.input.placeholder = HINTS[offered.join()] ?? "";
    [this.mayAct, this.isPaused] = [mayAct, scene.is_paused];
    this.setAsking(this.asking);
    const examples = scene.examples ? JSON.stringify([scene.examples, scene.figures]) : "";
    if (!mayAct || examples === this.examples) return;
    this.examples = examples;
    this.find(".examples").hidden = true;
    // Someone may be looking over the user's shoulder.
    this.find(".reveal").hidden = !(examples && scene.has_privacy);
    if (examples && !scene.has_privacy) this.loadExamples();
  }

  async loadExamples() {
    try {
      const examples = await (await post("chat-examples")).json();
      const buttons = examples.map((example) => {
        const button = element("button", example.question);
        Object.assign(button, { title: example.question, dir: "auto" });
        button.addEventListener("click", () => this.showExample(example));
        return button;
      });
      keepingFocus(this.find(".held-out"), () => {
        this.find(".examples").replaceChildren(element("small", "Examples"), ...buttons);
        this.find(".examples").hidden = false;
        this.find(".reveal").hidden = true;
      });
      if (examples.length && !this.input.value) this.showExample(examples[0]);
    } catch (error) {
      this.examples = "";
      this.fail(".remark", error.message);
    }
  }

  showExample({ question, expected, before, after, is_continuation: continues }) {
    if (this.asking) return;
    this.input.value = question.replaceAll("\n", " ");
    for (const [side, text] of Object.entries({ base: before, tuned: after })) {
      this.fill(side, text, source(EXAMPLE_WEIGHTS[side], text ? "" : EMPTY));
    }
    const label = `The ${continues ? "continuation" : "answer"} in your data: `;
    this.say(".remark", "");
    this.find(".remark").replaceChildren(...(expected ? [label, element("bdi", expected)] : []));
  }

  async ask(action, question) {
    /** The weights of each answer that has not ended, once they are known. */
    const unfinished = new Map(SIDES.map((side) => [side, ""]));
    this.setAsking(new AbortController());
    const { signal } = this.asking;
    this.say(".remark", "");
    for (const side of SIDES) this.fill(side, "", "Waiting for the model…");
    try {
      for await (const part of lines(await post(action, { body: question, signal }))) {
        if (part.weights) unfinished.set(part.side, part.weights);
        this.add(part, unfinished.get(part.side));
        if (part.error || part.finish_reason) unfinished.delete(part.side);
      }
    } catch (error) {
      if (!signal.aborted) this.fail(".remark", error instanceof TypeError ? NO_ANSWER : error.message);
    }
    for (const [side, weights] of unfinished) {
      this.say(`.${side} .note`, weights ? source(weights, "Stopped.") : signal.aborted ? "Stopped." : "");
    }
    this.setAsking(null);
  }

  add({ side, text, error, finish_reason: reason }, weights) {
    const answer = this.find(`.${side} .answer`);
    // A letter and its marks may arrive apart, and are shaped together only within one text node.
    if (text) answer.textContent += text;
    const ending = reason && source(weights, answer.textContent ? ENDINGS[reason] : EMPTY);
    if (error) this.fail(`.${side} .note`, error);
    else if (text || reason) this.say(`.${side} .note`, ending);
  }

  setAsking(controller) {
    this.asking = controller;
    for (const button of this.submits) setUsable(button, this.mayAct && !controller && !this.isPaused);
    setUsable(this.find(".reveal"), this.mayAct && !controller);
    keepingFocus(this.find("form"), () => (this.find(".stop").hidden = !controller));
  }

  fill(side, text, note) {
    this.find(`.${side} .answer`).textContent = text;
    this.say(`.${side} .note`, note);
  }

  say(selector, text) {
    this.errors.delete(selector);
    setWithCommands(this.find(selector), text ?? "");
  }

  fail(selector, text) {
    this.say(selector, text);
    this.errors.add(selector);
  }
}

const source = (weights, ending = "") => `From ${weights}. ${ending}`.trim();

/** Yield the lines of JSON in `response` as they arrive. */
async function* lines(response) {
  const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
  let rest = "";
  for (let read = await reader.read(); !read.done; read = await reader.read()) {
    const complete = (rest + read.value).split("\n");
    rest = complete.pop();
    for (const line of complete) yield JSON.parse(line);
  }
}
