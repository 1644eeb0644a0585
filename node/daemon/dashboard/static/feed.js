// The node's events. A browser opens only six connections to a server, so one tab reads them for all.

const RETRY_MS = 2000;
/** The node sends an event every second. */
const SILENT_MS = 6000;

/** Call `show` with each event, whose curves are whole, and `lose` with "gone" or "refused" while none arrive. */
export function follow(show, lose) {
  const tabs = new BroadcastChannel(`events ${location.pathname}`);
  let [silence, latest, isReading] = [null, null, false];
  const receive = (news) => {
    latest = news;
    clearTimeout(silence);
    if (news.lost) return lose(news.lost);
    silence = setTimeout(lose, SILENT_MS, "gone");
    show(news);
  };
  tabs.onmessage = ({ data }) => {
    if (data !== "hello") receive(data);
    else if (isReading && latest) tabs.postMessage(latest);
  };
  tabs.postMessage("hello");
  silence = setTimeout(lose, SILENT_MS, "gone");
  // The promise never settles, so the lock passes to another tab only when this one closes.
  navigator.locks.request(tabs.name, () => {
    isReading = true;
    return new Promise(() =>
      read((news) => {
        tabs.postMessage(news);
        receive(news);
      }),
    );
  });
}

function read(publish) {
  const events = new EventSource("events");
  let curves = {};
  events.onmessage = ({ data }) => {
    const event = JSON.parse(data);
    curves = event.everything ? event.curves : extended(curves, event.curves);
    publish({ ...event, curves });
  };
  events.onerror = () => {
    // EventSource keeps retrying if the server is unreachable, but closes if the server rejects the request.
    publish({ lost: events.readyState === EventSource.CLOSED ? "refused" : "gone" });
    events.close();
    setTimeout(read, RETRY_MS, publish);
  };
}

function extended(curves, added) {
  const joined = Object.entries(added).map(([key, { step, loss }]) => {
    const known = curves[key] ?? { step: [], loss: [] };
    return [key, { step: known.step.concat(step), loss: known.loss.concat(loss) }];
  });
  return { ...curves, ...Object.fromEntries(joined) };
}
