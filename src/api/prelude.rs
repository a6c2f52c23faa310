//! What every handler needs: the types of its signature, the builders of its response, and the parts of its description.

mod described;

pub(super) use axum::body::Body;
pub(super) use axum::response::Response;
pub(super) use bytes::Bytes;
pub(super) use http::StatusCode;

pub(super) use self::described::*;
pub(super) use super::context::Api;
pub(super) use super::request::body;
pub(super) use super::request::call::{Call, json, typed};
pub(super) use super::request::query::Query;
pub(super) use super::response::counted::{counted_json, encode, scanned_json};
pub(super) use super::response::problem::{Failure, HttpError};
pub(super) use crate::wire::Invalid;
