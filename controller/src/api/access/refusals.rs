//! Errors for failed authentication and authorisation.

use std::collections::HashMap;

use drover_proto::Method;
use drover_proto::v1::Role;
use drover_types::Reason;
use tonic::{Code, Status};
use tonic_types::{ErrorDetails, StatusExt};

use super::bearer::TOKEN_PREFIX;
use super::caller::Identity;
use super::rights::{Right, role_name};
use crate::api::errors::ERROR_DOMAIN;
use crate::model::TokenRecord;
use crate::workflows::tokens::is_session;

const HOW: &str = "an administrator can create a token (vpsctl token create NAME --role ROLE); \
     use it with vpsctl login or DROVER_TOKEN. If the admin token is lost, write a new one to the \
     controllers' --admin-token-file and restart them";

fn refuse(code: Code, reason: Reason, message: String) -> Status {
    let details = ErrorDetails::with_error_info(reason, ERROR_DOMAIN, HashMap::new());
    Status::with_error_details(code, message, details)
}

fn unauthenticated(reason: Reason, message: String) -> Status {
    refuse(Code::Unauthenticated, reason, message)
}

pub(in crate::api) fn missing() -> Status {
    unauthenticated(Reason::NoToken, format!("this cluster requires a token: {HOW}"))
}

pub(in crate::api) fn closing() -> Status {
    let message = "requiring authentication now would lock you out: create an administrator token \
         (vpsctl token create NAME --role administrator) and log in with it (vpsctl login) first";
    unauthenticated(Reason::NoToken, message.to_owned())
}

pub(in crate::api) fn malformed() -> Status {
    let message = format!(
        "expected exactly one authorization header of the form \"Bearer {TOKEN_PREFIX}…\": {HOW}"
    );
    unauthenticated(Reason::TokenMalformed, message)
}

pub(in crate::api) fn unknown() -> Status {
    let message = format!(
        "unknown token: it is mistyped, was rotated or deleted, or belongs to another cluster; {HOW}"
    );
    unauthenticated(Reason::TokenUnknown, message)
}

/// How to replace a token that is no longer valid.
fn renewal(token: &TokenRecord) -> &'static str {
    match token {
        token if is_session(token) => "sign in again",
        token if !token.origin.is_empty() => "create a new one in the web UI",
        _ => HOW,
    }
}

pub(in crate::api) fn revoked(token: &TokenRecord) -> Status {
    let when = token.revoke_time.map(|time| time.to_string()).unwrap_or_default();
    let message = format!("the token {} was revoked at {when}: {}", token.id, renewal(token));
    unauthenticated(Reason::TokenRevoked, message)
}

pub(in crate::api) fn expired(token: &TokenRecord) -> Status {
    let when = token.expire_time.map(|time| time.to_string()).unwrap_or_default();
    let message = format!("the token {} expired at {when}: {}", token.id, renewal(token));
    unauthenticated(Reason::TokenExpired, message)
}

pub(in crate::api) fn link_ended() -> Status {
    let message = "this sign-on link has expired or was already used: request a new one";
    unauthenticated(Reason::LinkEnded, message.to_owned())
}

pub(in crate::api) fn link_from_link() -> Status {
    refuse(
        Code::PermissionDenied,
        Reason::Role,
        "a token from a sign-on link may not create another link".to_owned(),
    )
}

pub(in crate::api) fn backup_from_link() -> Status {
    let message = "a token from a sign-on link may not download a snapshot: use a tenant token \
         from the provider";
    refuse(Code::PermissionDenied, Reason::Role, message.to_owned())
}

pub(in crate::api) fn beyond_link(method: Method) -> Status {
    let message = format!(
        "a sign-on link for one domain may not call {}: use a link for the whole account, or a \
         tenant token",
        method.name()
    );
    refuse(Code::PermissionDenied, Reason::Role, message)
}

pub(in crate::api) fn cannot_order(identity: &Identity, method: Method, obstacle: &str) -> Status {
    let message = format!(
        "the token {} has the role tenant, which may not call {} unless it can order: {obstacle}",
        identity.id(),
        method.name()
    );
    refuse(Code::PermissionDenied, Reason::Role, message)
}

pub(in crate::api) fn forbidden(
    identity: &Identity,
    role: Role,
    method: Method,
    right: Right,
) -> Status {
    let name = method.name();
    let others = match right {
        Right::Roles(roles) => roles,
        Right::Everyone => &[],
    };
    let may: Vec<_> = [Role::Administrator].iter().chain(others).map(|r| role_name(*r)).collect();
    let message = format!(
        "the token {} has the role {}, which may not call {name}; allowed roles: {}",
        identity.id(),
        role_name(role),
        may.join(", ")
    );
    refuse(Code::PermissionDenied, Reason::Role, message)
}
