//! What callers are told whose token is not accepted, or whose role may not make the call.

use std::collections::HashMap;

use drover_proto::Method;
use drover_proto::v1::Role;
use tonic::{Code, Status};
use tonic_types::{ErrorDetails, StatusExt};

use super::TOKEN_PREFIX;
use super::caller::Identity;
use super::rights::{Right, role_name};
use crate::api::errors::ERROR_DOMAIN;
use crate::model::TokenRecord;

const HOW: &str = "an administrator makes one (vpsctl token create NAME --role ROLE), vpsctl login or DROVER_TOKEN \
                   takes it. If the administrator's token is lost, write a new one to the controllers' \
                   --admin-token-file and restart them";

fn refuse(code: Code, reason: &str, message: String) -> Status {
    let details = ErrorDetails::with_error_info(reason, ERROR_DOMAIN, HashMap::new());
    Status::with_error_details(code, message, details)
}

fn unauthenticated(reason: &str, message: String) -> Status {
    refuse(Code::Unauthenticated, reason, message)
}

pub(super) fn missing() -> Status {
    unauthenticated("NO_TOKEN", format!("this cluster answers no call without a token: {HOW}"))
}

pub(super) fn closing() -> Status {
    let message = "a closed cluster answers no call without a token, and this one has none: make an administrator's \
                   token first (vpsctl token create NAME --role administrator), and log in with it (vpsctl login)";
    unauthenticated("NO_TOKEN", message.to_owned())
}

pub(super) fn malformed() -> Status {
    let message = format!(
        "authorization: \"Bearer {TOKEN_PREFIX}…\" is accepted, once, and nothing else: {HOW}"
    );
    unauthenticated("TOKEN_MALFORMED", message)
}

pub(super) fn unknown() -> Status {
    let message = format!(
        "this token is not known here: it is mistyped, was removed, or is another cluster's; {HOW}"
    );
    unauthenticated("TOKEN_UNKNOWN", message)
}

pub(super) fn revoked(token: &TokenRecord) -> Status {
    let when = token.revoke_time.map(|time| time.to_string()).unwrap_or_default();
    let message = format!("the token {} was revoked at {when}: {HOW}", token.id);
    unauthenticated("TOKEN_REVOKED", message)
}

pub(super) fn expired(token: &TokenRecord) -> Status {
    let when = token.expire_time.map(|time| time.to_string()).unwrap_or_default();
    let message = format!("the token {} expired at {when}: {HOW}", token.id);
    unauthenticated("TOKEN_EXPIRED", message)
}

pub(super) fn link_ended() -> Status {
    let message =
        "this link to the console was used before, or its time is over: ask for a new one";
    unauthenticated("LINK_ENDED", message.to_owned())
}

pub(super) fn link_from_link() -> Status {
    refuse(
        Code::PermissionDenied,
        "ROLE",
        "the token of a console link may not make another link".to_owned(),
    )
}

pub(super) fn backup_from_link() -> Status {
    let message = "the token of a console link may not download a snapshot: use a tenant's token";
    refuse(Code::PermissionDenied, "ROLE", message.to_owned())
}

pub(super) fn forbidden(identity: &Identity, role: Role, method: Method, right: Right) -> Status {
    let name = method.name();
    let others = match right {
        Right::Roles(roles) => roles,
        Right::Everyone => &[],
    };
    let may: Vec<_> = [Role::Administrator].iter().chain(others).map(|r| role_name(*r)).collect();
    let message = format!(
        "the token {} has the role {}, which may not call {name}: {} may",
        identity.id(),
        role_name(role),
        may.join(", ")
    );
    refuse(Code::PermissionDenied, "ROLE", message)
}
