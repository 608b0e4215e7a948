//! Errors, with the codes that the clients act on.

use axum::response::Response;
use drover_types::Reason;
use hyper::StatusCode;
use hyper::header::RETRY_AFTER;
use tonic::{Code, Status};
use tonic_types::StatusExt;

use super::json::Json;
use crate::api::errors::excerpt;

pub(super) type Result<T> = std::result::Result<T, Error>;

/// The beginnings of fields in `drover.v1` that have another name here.
const FIELDS: [(&str, &str); 21] = [
    ("metadata.display_name", "name"),
    ("metadata.labels", "labels"),
    ("metadata.description", "description"),
    ("metadata.reinstall_protection", "rebuild"),
    ("cloud_init.host_name", "name"),
    ("cloud_init.user_data", "user_data"),
    ("cloud_init.ssh_authorized_keys", "ssh_keys"),
    ("floating_address.network", "type"),
    ("plan", "server_type"),
    ("private_networks", "networks"),
    ("shared_firewalls", "firewalls"),
    ("without_ip", "public_net"),
    ("volume.size_bytes", "size"),
    ("size_bytes", "size"),
    ("ssh_key.public_key", "public_key"),
    ("primary_addresses", "public_net"),
    ("network.routes", "routes"),
    ("network.", "ip_range"),
    ("addresses", "alias_ips"),
    ("interface.addresses", "ip"),
    ("host_name", "dns_ptr"),
];

#[derive(Debug)]
pub(super) struct Error {
    pub code: &'static str,
    pub message: String,
    details: Option<Json>,
    retry_seconds: Option<u64>,
}

impl Error {
    pub(super) fn new(code: &'static str, message: &str) -> Self {
        Self { code, message: message.to_owned(), details: None, retry_seconds: None }
    }

    pub(super) fn invalid(field: &str, message: &str) -> Self {
        let details = Some(object! {fields: vec![object! {name: field, messages: vec![message]}]});
        Self { details, ..Self::new("invalid_input", &format!("{field}: {message}")) }
    }

    pub(super) fn is_about(&self, field: &str) -> bool {
        self.details.as_ref().is_some_and(|details| details.value()["fields"][0]["name"] == field)
    }

    /// None of these alternatives has a valid value. Ansible's tests compare the message.
    pub(super) fn invalid_choice(names: [&str; 2], message: &str) -> Self {
        let fields = names.map(|name| object! {name: name, messages: vec![message]});
        let message = format!("invalid input in fields '{}'", names.join("', '"));
        Self { details: Some(object! {fields: fields}), ..Self::new("invalid_input", &message) }
    }

    pub(super) fn unsupported(message: &str) -> Self {
        Self::new("unsupported_error", message)
    }

    pub(super) fn missing(kind: &str, key: &impl ToString) -> Self {
        Self::new("not_found", &format!("{kind} {} not found", excerpt(&key.to_string())))
    }

    pub(super) fn unknown_path() -> Self {
        Self::new("not_found", "this API has no such method and path")
    }

    pub(super) fn response(self) -> Response {
        let code = match self.code {
            "invalid_input" | "json_error" => StatusCode::BAD_REQUEST,
            "unauthorized" => StatusCode::UNAUTHORIZED,
            "forbidden" | "resource_limit_exceeded" => StatusCode::FORBIDDEN,
            "not_found" => StatusCode::NOT_FOUND,
            "uniqueness_error" | "conflict" => StatusCode::CONFLICT,
            "resource_unavailable" => StatusCode::PRECONDITION_FAILED,
            "locked" | "protected" => StatusCode::LOCKED,
            "rate_limit_exceeded" => StatusCode::TOO_MANY_REQUESTS,
            "server_error" => StatusCode::INTERNAL_SERVER_ERROR,
            "unavailable" => StatusCode::SERVICE_UNAVAILABLE,
            _ => StatusCode::UNPROCESSABLE_ENTITY,
        };
        let error = object! {code: self.code, message: self.message, details: self.details};
        let mut response = object! {error: error}.response(code, Vec::new());
        response
            .headers_mut()
            .extend(self.retry_seconds.map(|seconds| (RETRY_AFTER, seconds.into())));
        response
    }
}

pub(super) fn reason(status: &Status) -> Option<Reason> {
    status.get_details_error_info()?.reason.parse().ok()
}

impl From<Status> for Error {
    fn from(status: Status) -> Self {
        use Reason as R;
        if let Some(bad) =
            status.get_details_bad_request().and_then(|mut all| all.field_violations.pop())
        {
            let renamed = FIELDS.iter().find(|(own, _)| bad.field.starts_with(own));
            return Self::invalid(renamed.map_or(&bad.field, |(_, name)| name), &bad.description);
        }
        let code = match (status.code(), reason(&status)) {
            (Code::AlreadyExists, _) => {
                let details = Some(object! {fields: vec![object! {name: "name"}]});
                return Self { details, ..Self::new("uniqueness_error", status.message()) };
            }
            (Code::Unauthenticated, _) => "unauthorized",
            (Code::PermissionDenied, _) | (_, Some(R::Suspended | R::Terminated)) => "forbidden",
            (Code::NotFound, _) => "not_found",
            (_, Some(R::RateLimited | R::TooManyStreams)) => "rate_limit_exceeded",
            (_, Some(R::QuotaExceeded | R::TooManyDisks)) => "resource_limit_exceeded",
            (_, Some(R::NoRoom | R::NoPool | R::NoAddress)) => "resource_unavailable",
            (_, Some(R::OperationRunning)) => "locked",
            (_, Some(R::Protected)) => "protected",
            (_, Some(R::SameNode)) => "placement_error",
            (_, Some(R::FirewallInUse | R::NetworkInUse | R::VolumeInUse)) => "resource_in_use",
            (Code::Aborted, _) => "conflict",
            (Code::FailedPrecondition | Code::InvalidArgument, _) => "service_error",
            (Code::Internal | Code::DataLoss, _) => "server_error",
            _ => "unavailable",
        };
        let wait = status.get_details_retry_info().and_then(|info| info.retry_delay);
        Self {
            retry_seconds: wait.map(|wait| wait.as_secs() + 1),
            ..Self::new(code, status.message())
        }
    }
}
