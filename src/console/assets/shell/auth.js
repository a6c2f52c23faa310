// Decides when to ask for credentials: at the start, after a 401, and when a token expires.

import { handleUnauthenticated, write } from "../lib/api.js";
import { authorization, bearer, forget, keepInMemory, tokenDetails } from "../lib/credentials.js";
import { fill } from "../lib/dom.js";
import { sleep } from "../lib/poll.js";
import { refreshSession, session, sessionEvents } from "../lib/session.js";
import { stored } from "../lib/storage.js";
import { closeDialogs, formDialog } from "../ui/dialog.js";
import { field, input } from "../ui/forms.js";
import { errorState, loading } from "../ui/states.js";
import { toast } from "../ui/toast.js";
import { checkSecret, signInView } from "./sign-in.js";

const REFRESH_MS = 30_000;
const RETRY_MS = 2000;

/** The id of a token that sign-out failed to revoke. It is stored so that a warning can be shown after the reload. */
const unrevokedToken = stored("sessionStorage", "quorate.unrevoked-token");

const gate = /** @type {HTMLElement} */ (document.getElementById("gate"));
const app = /** @type {HTMLElement} */ (document.getElementById("app"));

/** @type {Promise<void> | null} */
let signingIn = null;

/** Shows the sign-in form until it succeeds. The page stays behind it, so that unsaved changes survive. */
function requireSignIn() {
  signingIn ??= (async () => {
    const { expiresAt } = tokenDetails();
    const reason = expiresAt && expiresAt <= Date.now()
      ? "Your session has expired. Sign in again."
      : authorization() && "Your credentials are no longer valid. Sign in again.";
    forget();
    closeDialogs();
    app.hidden = true;
    fill(gate, signInView(reason));
    // Credentials can also come from a page: enabling authentication returns a token.
    await new Promise((resolve) => sessionEvents.addEventListener("authenticated", resolve, { once: true }));
    fill(gate);
    app.hidden = false;
    signingIn = null;
  })();
  return signingIn;
}

function askForSetupSecret() {
  const secret = input({ type: "password", required: true });
  return formDialog({
    title: "Setup secret required",
    submitLabel: "Continue",
    body: field(
      "Setup secret",
      secret,
      "Until authentication is enabled, admin requests need the content of the nodes' --setup-secret-file.",
    ),
    onSubmit: () => keepInMemory(bearer(checkSecret(secret.value))),
  });
}

/** @param {boolean} mayAskForSetupSecret */
async function onUnauthenticated(mayAskForSetupSecret) {
  const isAccepted = !signingIn && await refreshSession().catch(() => true);
  if (isAccepted) return !session.enabled && mayAskForSetupSecret && await askForSetupSecret();
  const { user } = session;
  await signingIn;
  // A request that one user made is not repeated in the name of another.
  return session.user === user;
}

/** Revokes the token if the console created it, and drops everything that the tab has loaded. */
export async function signOut() {
  const { id } = tokenDetails();
  if (id) {
    const options = { authorization: authorization(), timeoutMs: 2000 };
    const { outcome, status } = await write("DELETE", `/v1/auth/tokens/${id}`, options);
    // 401 and 404 mean that the token is gone already.
    if (outcome !== "committed" && status !== 401 && status !== 404) unrevokedToken.set(id);
  }
  forget();
  location.reload();
}

/** Resolves once the node accepts this tab's requests. */
export async function authenticate() {
  sessionEvents.addEventListener("unauthenticated", requireSignIn);
  handleUnauthenticated(onUnauthenticated);
  if (unrevokedToken.get()) {
    const detail = `The token ${unrevokedToken.get()} may stay valid until it expires. Revoke it on the Access page.`;
    toast("Signed out, but the revocation was not confirmed", { tone: "warn", detail });
    unrevokedToken.set(null);
  }
  fill(gate, loading("Connecting…"));
  for (;;) {
    try {
      await refreshSession();
      break;
    } catch (error) {
      fill(gate, errorState(error));
      await sleep(RETRY_MS);
    }
  }
  await signingIn;
  fill(gate);
  app.hidden = false;
  // Ignore errors: the page header already reports an unreachable node.
  setInterval(() => document.hidden || signingIn || refreshSession().catch(() => {}), REFRESH_MS);
}
