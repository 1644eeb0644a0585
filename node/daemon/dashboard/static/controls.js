// The buttons that start, pause and finish the run, and show its invite.

import { setWithCommands } from "./details.js";
import { isUsable, keepingFocus, setUsable } from "./text.js";
import { post } from "./token.js";

const AUDIENCES = {
  anyone: "It works for anyone on the internet.",
  ipv6: "It works for anyone with IPv6, if your router lets the port through.",
  overlay: "It works only within your overlay network.",
  "local-network": "It works only within this local network.",
  "this-machine": "It works only on this machine.",
};

const find = (selector) => document.querySelector(selector);
const buttons = [...document.querySelectorAll("#controls button")];
let [commands, situation] = [{}, ""];

function say(text) {
  find("#notice").hidden = !text;
  setWithCommands(find("#notice"), text);
}

/** Return the node's answer, or show why there is none and return null. */
async function send(action) {
  try {
    const answer = await (await post(action)).json();
    say("");
    return answer;
  } catch (error) {
    say(error.message);
    return null;
  }
}

async function showInvite() {
  const answer = await send("invite");
  if (!answer) return;
  const notes = [`Valid until ${new Date(1000 * answer.expires_unix_s).toLocaleString()}.`, AUDIENCES[answer.audience]];
  if (answer.secret) notes.push("It admits whoever has it, so send it over a private channel.");
  if (answer.audience !== "anyone") notes.push(`To reach more people, follow the advice of: ${commands.invite}`);
  find("#invite .command").textContent = `gossamer join "${answer.invite}"${answer.join_options ?? ""}`;
  setWithCommands(find("#invite .note"), notes.join(" "));
  find("#copy").textContent = "Copy";
  find("#invite").showModal();
}

async function copyInvite() {
  const invite = find("#invite .command");
  getSelection().selectAllChildren(invite);
  try {
    await navigator.clipboard.writeText(invite.textContent);
    find("#copy").textContent = "Copied";
  } catch {
    find("#copy").textContent = "Press Ctrl-C";
  }
}

/** Show the buttons that make sense in `scene`. They work only if the page `mayAct`. */
export function showControls(scene, mayAct, now) {
  if (now !== situation) say("");
  [commands, situation] = [scene.commands, now];
  const decays = !scene.actions.includes("finish-now");
  [find("#decays").hidden, find("#cannot-decay").hidden] = [!decays, decays];
  find("#resume-first").hidden = !scene.is_paused;
  find("#confirm").dataset.action = decays ? "finish" : "finish-now";
  find("#confirm").textContent = decays ? "Finish the run" : "Finish without a decay";
  const offered = scene.actions.map((action) => (action === "finish-now" ? "finish" : action));
  if (!offered.includes("finish")) find("#finish").close();
  keepingFocus(find("#controls"), () => {
    for (const button of buttons) button.hidden = !offered.includes(button.dataset.action);
  });
  for (const button of buttons) setUsable(button, mayAct);
}

const DIALOGS = { invite: showInvite, finish: () => find("#finish").showModal() };
for (const button of buttons) {
  const { action } = button.dataset;
  button.addEventListener("click", () => isUsable(button) && (DIALOGS[action] ?? send)(action));
}
for (const button of document.querySelectorAll("dialog .close")) {
  button.addEventListener("click", () => button.closest("dialog").close());
}
find("#confirm").addEventListener("click", ({ target }) => send(target.dataset.action));
find("#copy").addEventListener("click", copyInvite);
find("#invite").addEventListener("close", () => (find("#invite .command").textContent = ""));
