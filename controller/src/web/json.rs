//! JSON responses: messages in the protobuf JSON mapping, and errors in Google's AIP-193 format.

use axum::body::Body;
use axum::response::Response;
use hyper::StatusCode;
use hyper::header::{CONTENT_TYPE, HeaderValue, RETRY_AFTER, WWW_AUTHENTICATE};
use serde_json::{Value, json};
use tonic::{Code, Status};
use tonic_types::{ErrorDetail, StatusExt};

use crate::api::errors::code_name;

pub(super) fn response(text: impl Into<Body>) -> Response {
    let mut response = Response::new(text.into());
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
    response
}

pub(super) fn refusal(code: StatusCode, status: &Status) -> Response {
    let mut response = response(error(code, status).to_string());
    *response.status_mut() = code;
    if let Some(wait) = status.get_details_retry_info().and_then(|info| info.retry_delay) {
        response.headers_mut().insert(RETRY_AFTER, (wait.as_secs() + 1).into());
    }
    if code == StatusCode::UNAUTHORIZED {
        response.headers_mut().insert(WWW_AUTHENTICATE, HeaderValue::from_static("Bearer"));
    }
    response
}

pub(super) fn error(code: StatusCode, status: &Status) -> Value {
    let details: Vec<_> = status.get_error_details_vec().into_iter().filter_map(detail).collect();
    let (code, name) = (code.as_u16(), code_name(status.code()));
    json!({"error": {"code": code, "status": name, "message": status.message(), "details": details}})
}

fn detail(detail: ErrorDetail) -> Option<Value> {
    let (kind, mut value) = match detail {
        ErrorDetail::ErrorInfo(info) => (
            "ErrorInfo",
            json!({"reason": info.reason, "domain": info.domain, "metadata": info.metadata}),
        ),
        ErrorDetail::RetryInfo(info) => {
            ("RetryInfo", json!({"retryDelay": format!("{:.3}s", info.retry_delay?.as_secs_f64())}))
        }
        ErrorDetail::ResourceInfo(info) => (
            "ResourceInfo",
            json!({"resourceType": info.resource_type, "resourceName": info.resource_name}),
        ),
        ErrorDetail::BadRequest(all) => {
            let each = all
                .field_violations
                .iter()
                .map(|one| json!({"field": one.field, "description": one.description}));
            ("BadRequest", json!({"fieldViolations": Value::from_iter(each)}))
        }
        ErrorDetail::PreconditionFailure(all) => {
            let each = all.violations.iter().map(|one| json!({"type": one.r#type, "subject": one.subject, "description": one.description}));
            ("PreconditionFailure", json!({"violations": Value::from_iter(each)}))
        }
        ErrorDetail::QuotaFailure(all) => {
            let each = all
                .violations
                .iter()
                .map(|one| json!({"subject": one.subject, "description": one.description}));
            ("QuotaFailure", json!({"violations": Value::from_iter(each)}))
        }
        _ => return None,
    };
    value["@type"] = format!("type.googleapis.com/google.rpc.{kind}").into();
    Some(value)
}

/// The standard `google.rpc.Code` mapping, except that CANCELLED and UNKNOWN become 503, so that
/// clients retry a call that was interrupted between controllers.
pub(super) fn http_code(status: &Status) -> StatusCode {
    match status.code() {
        Code::Ok => StatusCode::OK,
        Code::InvalidArgument | Code::FailedPrecondition | Code::OutOfRange => {
            StatusCode::BAD_REQUEST
        }
        Code::Unauthenticated => StatusCode::UNAUTHORIZED,
        Code::PermissionDenied => StatusCode::FORBIDDEN,
        Code::NotFound => StatusCode::NOT_FOUND,
        Code::AlreadyExists | Code::Aborted => StatusCode::CONFLICT,
        Code::ResourceExhausted => StatusCode::TOO_MANY_REQUESTS,
        Code::Unimplemented => StatusCode::NOT_IMPLEMENTED,
        Code::Unavailable | Code::Cancelled | Code::Unknown => StatusCode::SERVICE_UNAVAILABLE,
        Code::DeadlineExceeded => StatusCode::GATEWAY_TIMEOUT,
        Code::Internal | Code::DataLoss => StatusCode::INTERNAL_SERVER_ERROR,
    }
}
