// Requests that need the token which `gossamer dashboard` puts in the URL. It is valid until the node stops.

export const NO_ANSWER = "The node is not responding.";

const tabs = new BroadcastChannel(`token ${location.pathname}`);

function keep(token) {
  sessionStorage.setItem("token", token);
  dispatchEvent(new Event("token"));
}

/** Move the token out of the address bar, so that it is in no bookmark, screenshot or copied link. */
function takeToken() {
  const token = new URLSearchParams(location.hash.slice(1)).get("token");
  if (!token) return;
  history.replaceState(null, "", location.pathname);
  keep(token);
  tabs.postMessage(token);
}

/** Return whether this tab has a token of the server `instance`. */
export const hasToken = (instance) => Boolean(sessionStorage.getItem("token")?.startsWith(`${instance}-`));

/** Return the response to `action`, or throw an Error whose message says why there is none. */
export async function post(action, options = {}) {
  const headers = { Authorization: `Bearer ${sessionStorage.getItem("token")}` };
  // Under the page's own referrer policy, some browsers would hide the origin.
  const request = { method: "POST", headers, referrerPolicy: "same-origin" };
  const response = await fetch(action, { ...request, ...options }).catch(() => null);
  if (!response?.ok) throw new Error(response ? (await response.text()).trim() : NO_ANSWER);
  return response;
}

tabs.onmessage = ({ data }) => keep(data);
takeToken();
addEventListener("hashchange", takeToken);
