// The buttons that pause the node and show its invite.

import { withCommands } from "./details.js";
import { post } from "./token.js";

const AUDIENCES = {
  anyone: "It works for anyone on the internet.",
  ipv6: "It works for anyone with IPv6, if your router lets the port through.",
  overlay: "It works only within your overlay network.",
  "local-network": "It works only within this local network.",
  "this-machine": "It works only on this machine.",
};

const find = (selector) => document.querySelector(selector);

function say(text) {
  find("#notice").hidden = !text;
  find("#notice").replaceChildren(...withCommands(text));
}

/** Return the node's answer, or show why there is none and return null. */
async function send(action) {
  try {
    const response = await post(action);
    say("");
    return await response.json();
  } catch (error) {
    say(error.message);
    return null;
  }
}

async function showInvite() {
  const answer = await send("invite");
  if (!answer) return;
  const notes = [`Valid until ${new Date(1000 * answer.expires_unix_s).toLocaleString()}.`, AUDIENCES[answer.audience]];
  if (answer.secret) notes.push("It contains the swarm key, so send it over a private channel.");
  if (answer.audience !== "anyone") notes.push("To reach more people, follow the advice of: gossamer invite");
  find("#invite code").textContent = answer.invite;
  find("#invite .note").replaceChildren(...withCommands(notes.join(" ")));
  find("#copy").textContent = "Copy";
  find("#invite").showModal();
}

async function copyInvite() {
  const invite = find("#invite code");
  getSelection().selectAllChildren(invite);
  try {
    await navigator.clipboard.writeText(invite.textContent);
    find("#copy").textContent = "Copied";
  } catch {
    find("#copy").textContent = "Press Ctrl-C";
  }
}

/** `offered` lists the actions that make sense now. */
export function showControls(offered) {
  for (const button of document.querySelectorAll("#controls button")) {
    button.hidden = !offered.includes(button.dataset.action);
  }
}

addEventListener("token", () => say(""));
for (const button of document.querySelectorAll("#controls button")) {
  const { action } = button.dataset;
  button.addEventListener("click", action === "invite" ? showInvite : () => send(action));
}
find("#copy").addEventListener("click", copyInvite);
find("#close").addEventListener("click", () => find("#invite").close());
find("#invite").addEventListener("close", () => (find("#invite code").textContent = ""));
