// Requests that need the token which `gossamer dashboard` puts in the URL.

const NO_TOKEN = "To use this page's buttons and chat, open it with: gossamer dashboard";
export const NO_ANSWER = "The node is not responding.";

/** Move the token out of the address bar, so that it is in no bookmark, screenshot or copied link. */
function takeToken() {
  const token = new URLSearchParams(location.hash.slice(1)).get("token");
  if (!token) return;
  sessionStorage.setItem("token", token);
  history.replaceState(null, "", location.pathname);
  dispatchEvent(new Event("token"));
}

/** Return the response to `action`, or throw an Error whose message says why there is none. */
export async function post(action, options = {}) {
  const token = sessionStorage.getItem("token");
  if (!token) throw new Error(NO_TOKEN);
  // Under the page's own referrer policy, some browsers would hide the origin.
  const request = { method: "POST", headers: { Authorization: `Bearer ${token}` }, referrerPolicy: "same-origin" };
  const response = await fetch(action, { ...request, ...options }).catch(() => null);
  if (!response?.ok) throw new Error(response ? (await response.text()).trim() : NO_ANSWER);
  return response;
}

takeToken();
addEventListener("hashchange", takeToken);
