//! The JSON gateway under /v3/, with /version and /health.
