// k6 script that sends POST requests at a fixed rate and logs one JSON line for each.
// ../load.py passes the settings and parses the log. Each virtual user (VU) has its own
// connection pool.
import exec from "k6/execution";
import http from "k6/http";

const settings = JSON.parse(__ENV.SETTINGS);
const CLOSE = { Connection: "close" };
const CLIENTS = {
  "new-connection": { url: settings.http, protocol: "HTTP/1.1", headers: CLOSE },
  "keep-alive": { url: settings.http, protocol: "HTTP/1.1" },
  http2: { url: settings.https, protocol: "HTTP/2.0" },
};

const scenario = { executor: "per-vu-iterations", vus: settings.users, maxDuration: "24h" };
const clients = settings.clientsByNode[__ENV.NODE_NAME];
export const options = {
  insecureSkipTLSVerify: true,
  scenarios: Object.fromEntries(clients.map((name) => [name, scenario])),
};

// Reconnects until the connection lands on the given pod. This spreads connections evenly, so a pod
// or node failure breaks the same number of them for every Service proxy being compared.
function connectTo(pod, url) {
  while (http.get(url, { timeout: settings.timeoutMs }).body !== pod) {
    http.get(url, { timeout: settings.timeoutMs, headers: CLOSE });
  }
}

async function send(client, user) {
  const { url, protocol, headers } = CLIENTS[client];
  const start = Date.now() / 1000;
  const response = await http.asyncRequest("POST", url, "hello", {
    headers,
    timeout: settings.timeoutMs,
  });
  const end = Date.now() / 1000;
  let error = response.error;
  if (!error && (response.status !== 200 || response.proto !== protocol)) {
    error = `unexpected response: ${response.proto} ${response.status}`;
  }
  console.log(JSON.stringify({ client, user, start, end, pod: error ? "" : response.body, error }));
}

// k6's arrival-rate executors hand each request to an idle VU, which would steer the load away from
// hung connections. Instead, each VU keeps to its own schedule without waiting for responses.
export default async function () {
  const client = exec.scenario.name;
  const user = exec.scenario.iterationInTest;
  if (client !== "new-connection") {
    connectTo(settings.pods[user % settings.pods.length], CLIENTS[client].url);
  }

  const intervalMs = (1000 * settings.users) / settings.rate;
  const first = (Math.ceil(Date.now() / intervalMs) + user / settings.users) * intervalMs;
  for (let due = first; ; due += intervalMs) {
    await new Promise((resolve) => setTimeout(resolve, Math.max(0, due - Date.now())));
    send(client, user);
  }
}
