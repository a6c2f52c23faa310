// The error of a request: a problem document, or the lack of a response.

/**
 * @typedef {object} Problem
 * @property {string} code
 * @property {string} detail
 * @property {string} [title]
 * @property {string} [reason]
 * @property {string} [request_id]
 * @property {boolean} [retryable]
 * @property {"not_applied" | "unknown" | "applied"} [outcome]
 */

export class ApiError extends Error {
  /**
   * @param {number} status 0 if there was no response.
   * @param {Problem} problem
   */
  constructor(status, problem) {
    super(problem.detail);
    this.name = "ApiError";
    this.status = status;
    this.problem = problem;
    this.code = problem.code;
    this.title = problem.title ?? "the request failed";
    this.reason = problem.reason ?? null;
    this.requestId = problem.request_id ?? null;
    this.retryable = problem.retryable ?? false;
    // Only the node can say that a write was not applied. A proxy's error page cannot.
    this.outcome = problem.outcome ?? "unknown";
  }
}

/**
 * Whether the caller cancelled the request, for example by leaving the page.
 * @param {unknown} error
 */
export function isAbort(error) {
  return error instanceof DOMException && error.name === "AbortError";
}

/** @param {"network" | "timeout"} code */
export function noResponse(code) {
  const detail = code === "timeout"
    ? `The node at ${location.host} did not respond in time.`
    : `The connection to ${location.host} failed. Check that the node is running and reachable.`;
  return new ApiError(0, { code, title: "no response", detail });
}

/** @param {unknown} error */
export function messageOf(error) {
  return error instanceof Error ? error.message : String(error);
}
