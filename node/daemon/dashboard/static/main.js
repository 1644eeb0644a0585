// Updates the panels from the node's events.

import { Comparison } from "./compare.js";
import { showControls } from "./controls.js";
import {
  LoggedValues,
  setWithCommands,
  showContributions,
  showHead,
  showNodes,
  showRows,
  showText,
  Traffic,
} from "./details.js";
import { follow } from "./feed.js";
import { HeldOutLoss, TrainingLoss } from "./loss.js";
import { Swarm } from "./swarm.js";
import { hasToken, post } from "./token.js";

const COLOURS = 8;
/** Why the page cannot act, and what to type. */
const OBSTACLES = {
  gone: ({ run, dashboard }) =>
    `The node is not responding, and this is its last known state. To resume the run: ${run}\n` +
    `To see its result, or to find a node that now has another address: ${dashboard}`,
  refused: ({ dashboard }) => `The dashboard is open in too many browsers, or its address has changed. To open it: ${dashboard}`,
  finished: ({ dashboard }) => `The run is finished, and its node has stopped. To try its model here: ${dashboard}`,
  locked: ({ dashboard }) => `The buttons and the chat need a new permission whenever the node starts. To give it: ${dashboard}`,
};

/** The members' colours, in order of appearance. */
const colours = {
  known: new Map(),
  learn({ dots, contributors }) {
    // Until a monitored node first responds, its key is its name. After that it is the peer id.
    const members = [...dots.filter((dot) => !dot.watched || dot.key !== dot.name), ...contributors];
    for (const { key } of members) if (!this.known.has(key)) this.known.set(key, this.known.size);
  },
  of(key) {
    return `var(--c${(this.known.get(key) ?? 0) % COLOURS})`;
  },
};

const part = (name) => document.getElementById(name);
const [swarm, traffic] = [new Swarm(part("swarm")), new Traffic(part("traffic"))];
const [training, heldOut] = [new TrainingLoss(part("loss")), new HeldOutLoss(part("held-out"))];
const logged = new LoggedValues(part("logged"));
const comparison = new Comparison(part("compare"));

/** The latest event. Until the first, the page does not know the node's home. */
let latest = { scene: { actions: [], commands: { run: "gossamer run", dashboard: "gossamer dashboard" } } };

/** The run that the panels show. */
let runId = "";

function show(event) {
  runId ||= event.scene.run_id;
  // Only a reload is sure to leave nothing of the last run in any panel.
  if (event.scene.run_id && event.scene.run_id !== runId) return location.reload();
  const { scene, at_s: at } = (latest = event);
  if (scene.actions.includes("dashboard")) goToNode();
  showAccess(null);
  training.add(event);
  colours.learn(scene);
  document.body.classList.toggle("finished", Boolean(scene.verdict));
  document.body.classList.toggle("stored", scene.is_stored);
  showHead(scene);
  showRows(scene);
  swarm.show(scene, colours);
  const lastStep = Math.max(1, ...scene.change_marks, training.lastStep(), scene.held_out?.points.at(-1)?.step ?? 0);
  training.show(scene, colours, lastStep);
  heldOut.show(scene, lastStep);
  logged.show(scene);
  showContributions(scene, colours);
  showText(event.text, at);
  traffic.show(scene, at);
  showNodes(scene);
}

/** Leave the page of a stopped run for that of the node which has started. Each event tries again. */
async function goToNode() {
  const answer = await post("dashboard").then((response) => response.json(), () => null);
  if (answer) location.replace(answer.url);
}

/** `lost` says why no events arrive, if none do. */
function showAccess(lost) {
  const { scene, instance } = latest;
  const obstacle = lost ?? (scene.actions.length && !hasToken(instance) ? "locked" : null);
  document.body.classList.toggle("stale", Boolean(lost));
  if (lost) [document.title, part("phase").textContent] = ["Gossamer: not responding", "not responding"];
  part("lost").hidden = !obstacle;
  setWithCommands(part("lost"), obstacle ? OBSTACLES[obstacle](scene.commands) : "");
  // The error of a click or a question is shown until any of these changes.
  const situation = JSON.stringify([instance, obstacle, scene.actions, scene.is_paused, scene.verdict]);
  showControls(scene, !obstacle, situation);
  comparison.show(scene, !obstacle, situation);
}

addEventListener("token", () => document.body.classList.contains("stale") || showAccess(null));
follow(show, (lost) => {
  const hasEnded = lost === "gone" && latest.scene.is_finished;
  showAccess(hasEnded ? "finished" : lost);
  if (hasEnded) showHead(latest.scene);
});
