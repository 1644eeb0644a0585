// The answers of the base and the tuned model side by side, to a typed question or a held-out one.

import { withCommands } from "./details.js";
import { element } from "./text.js";
import { NO_ANSWER, post } from "./token.js";

const SIDES = ["base", "tuned"];
const ENDINGS = { length: "Cut off at the length limit.", context: "Cut off: the context is full." };
const EMPTY = "The model wrote nothing.";
const QUESTIONS = {
  title: "Ask both models",
  hint: "Type a question",
  submit: "Ask",
  base: "Base model",
  tuned: "Tuned model",
};
const TEXTS = {
  title: "Continue a text",
  hint: "Type its beginning",
  submit: "Continue",
  base: "Random weights",
  tuned: "Trained model",
};

export class Comparison {
  constructor(section) {
    this.section = section;
    this.find = (selector) => section.querySelector(selector);
    this.input = this.find("input");
    /** The AbortController of the question that is being answered. */
    this.asking = null;
    this.wantsExamples = true;
    this.find("form").addEventListener("submit", (event) => {
      event.preventDefault();
      if (!this.asking && this.input.value.trim()) this.ask(this.input.value);
    });
    this.find(".stop").addEventListener("click", () => this.asking.abort());
    addEventListener("token", () => {
      this.wantsExamples = true;
      this.say(".remark", "");
    });
  }

  show({ actions, result }) {
    this.section.hidden = !actions.includes("chat");
    const words = actions.includes("continue-text") ? TEXTS : QUESTIONS;
    this.input.placeholder = words.hint;
    const labels = {
      h2: words.title,
      "form button": words.submit,
      ".base h3": words.base,
      ".tuned h3": result ? words.tuned : `${words.tuned} so far`,
    };
    for (const [selector, text] of Object.entries(labels)) {
      if (this.find(selector).textContent !== text) this.find(selector).textContent = text;
    }
    if (!result) {
      this.wantsExamples = true;
      this.find(".examples").hidden = true;
    } else if (this.wantsExamples && !this.section.hidden) this.loadExamples();
  }

  async loadExamples() {
    this.wantsExamples = false;
    try {
      const examples = await (await post("chat-examples")).json();
      const buttons = examples.map((example) => {
        const button = element("button", example.question);
        button.title = example.question;
        button.addEventListener("click", () => this.showExample(example));
        return button;
      });
      const title = examples[0]?.is_continuation ? "Held-out texts" : "Held-out questions";
      this.find(".examples").replaceChildren(element("small", title), ...buttons);
      this.find(".examples").hidden = !examples.length;
      if (examples.length && !this.input.value) this.showExample(examples[0]);
    } catch (error) {
      this.say(".remark", error.message);
    }
  }

  showExample({ question, expected, before, after, is_continuation: continues }) {
    if (this.asking) return;
    this.input.value = question.replaceAll("\n", " ");
    for (const [side, text] of Object.entries({ base: before, tuned: after })) this.fill(side, text, text ? "" : EMPTY);
    this.say(".remark", expected && `The ${continues ? "continuation" : "answer"} in your data: ${expected}`);
  }

  async ask(question) {
    const unfinished = new Set(SIDES);
    this.setAsking(new AbortController());
    const { signal } = this.asking;
    this.say(".remark", "");
    for (const side of SIDES) this.fill(side, "", "Waiting for the model…");
    try {
      for await (const part of lines(await post("chat", { body: question, signal }))) {
        this.add(part);
        if (part.error || part.finish_reason) unfinished.delete(part.side);
      }
    } catch (error) {
      if (!signal.aborted) this.say(".remark", error instanceof TypeError ? NO_ANSWER : error.message);
    }
    for (const side of unfinished) this.say(`.${side} .note`, "Stopped.");
    this.setAsking(null);
  }

  add({ side, text, error, finish_reason: reason }) {
    const answer = this.find(`.${side} .answer`);
    if (text) answer.append(text);
    if (text || error || reason) this.say(`.${side} .note`, error ?? (answer.textContent ? ENDINGS[reason] : EMPTY));
  }

  setAsking(controller) {
    this.asking = controller;
    for (const button of this.section.querySelectorAll("button:not(.stop)")) button.disabled = Boolean(controller);
    this.find(".stop").hidden = !controller;
  }

  fill(side, text, note) {
    this.find(`.${side} .answer`).textContent = text;
    this.say(`.${side} .note`, note);
  }

  say(selector, text) {
    this.find(selector).replaceChildren(...(text ? withCommands(text) : []));
  }
}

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
