//! The identity provider for staff, and the sessions of the people whom it has authenticated.
//!
//! A session is a token with a `person`. It stores the role, but not the groups that led to it.
//!
//! Because sessions are tokens, one mechanism authorises, limits, audits and revokes all callers.

use drover_proto::v1::{OidcProvider, Role};
use drover_types::{Reason, TokenId};

use super::base::context::Context;
use super::base::refusal::Refusal;
use super::tokens::{self, NewToken, Validity, is_session, validity};
use crate::model::{CLUSTER_KEY, OidcRecord, TokenRecord};
use crate::store::{Txn, Versioned, View};

const KEY: &str = "oidc";
/// A further sign-in ends the person's oldest session.
const PERSON_SESSIONS_MAX: usize = 10;
/// Small enough that one transaction can end all sessions.
const SESSIONS_MAX: usize = 1000;

/// A person whom the identity provider has authenticated.
#[derive(Clone, Debug)]
pub struct NewSession {
    /// The token's id.
    pub id: TokenId,
    /// SHA-256 of the token, in hexadecimal.
    pub hash: String,
    /// The person's name.
    pub person: String,
    /// The role of the person's groups.
    pub role: Role,
}

/// The identity provider, including its client secret.
#[must_use]
pub fn provider(view: &View) -> Option<OidcProvider> {
    view.get::<OidcRecord>(KEY)?.value.provider
}

/// Replaces the identity provider, and ends the sessions that the new settings might not grant.
pub fn set_provider(cx: &Context<'_>, view: &View, next: &OidcProvider) -> Txn {
    let record = OidcRecord { id: KEY.into(), provider: Some(next.clone()) };
    let txn = Txn::new().term_is(cx.term).put(&record);
    let current = provider(view).unwrap_or_default();
    let ended = sessions(view).filter(|row| !survives(row.value.role, &current, next));
    tokens::revoke_all(cx, txn, ended)
}

/// Whether everybody who got `role` from the `current` settings would get it from the `next` ones. The
/// first matching entry applies, so this is certain only for the entries before the first change.
fn survives(role: i32, current: &OidcProvider, next: &OidcProvider) -> bool {
    let unchanged = current.roles.iter().zip(&next.roles).take_while(|(a, b)| a == b).count();
    (&current.issuer, &current.client_id, &current.groups_claim)
        == (&next.issuer, &next.client_id, &next.groups_claim)
        && current.roles[unchanged..].iter().all(|entry| entry.role != role)
}

/// Removes the identity provider, if there is one, and ends all sessions.
pub fn delete_provider(cx: &Context<'_>, view: &View) -> Txn {
    let Some(row) = view.get::<OidcRecord>(KEY) else { return Txn::new() };
    let txn = Txn::new().term_is(cx.term).unchanged(&row).delete::<OidcRecord>(KEY);
    tokens::revoke_all(cx, txn, sessions(view))
}

fn sessions(view: &View) -> impl Iterator<Item = Versioned<TokenRecord>> {
    view.all::<TokenRecord>().filter(|row| is_session(&row.value))
}

/// Starts a session. `settings` are those under which the person was authenticated.
///
/// # Errors
/// The settings have changed since, or there are too many valid sessions.
pub fn start(
    cx: &Context<'_>,
    view: &View,
    settings: &OidcProvider,
    new: &NewSession,
) -> Result<(Txn, TokenRecord), Refusal> {
    let refusal = |reason, message| Refusal::precondition(CLUSTER_KEY.into(), reason, message);
    let row = view.get::<OidcRecord>(KEY);
    let Some(row) = row.filter(|row| row.value.provider.as_ref() == Some(settings)) else {
        let message = "the identity provider's settings have just changed: sign in again";
        return Err(refusal(Reason::SignInFailed, message.into()));
    };
    let mut txn = Txn::new().term_is(cx.term).unchanged(&row);

    // Ended sessions come first, and then the oldest.
    let is_valid = |token: &TokenRecord| validity(token, cx.now) == Validity::Valid;
    let mut all: Vec<_> = sessions(view).collect();
    all.sort_by_key(|row| (is_valid(&row.value), row.create_revision));
    let own: Vec<_> = all.iter().filter(|row| row.value.person == new.person).collect();
    if own.len() >= PERSON_SESSIONS_MAX {
        txn = txn.delete::<TokenRecord>(&own[0].value.hash);
    } else if all.len() >= SESSIONS_MAX {
        if is_valid(&all[0].value) {
            let message = format!(
                "the limit of {SESSIONS_MAX} sessions is reached: ask an administrator to revoke \
                 some (vpsctl token list)"
            );
            return Err(refusal(Reason::TooManyTokens, message));
        }
        txn = txn.delete::<TokenRecord>(&all[0].value.hash);
    }

    let token = NewToken {
        creator: String::new(),
        made_by: String::new(),
        may_order: false,
        id: new.id.clone(),
        hash: new.hash.clone(),
        role: new.role,
        tenant: None,
        lifetime_ms: Some(settings.session_lifetime.unwrap_or_default().seconds * 1000),
        calls_per_second: 0,
    };
    let (guards, record) = token.record(cx, view)?;
    let record = TokenRecord { person: new.person.clone(), ..record };
    Ok((txn.and(guards).put(&record), record))
}

#[cfg(test)]
mod tests {
    use drover_proto::v1::GroupRole;

    use super::*;

    fn mapping(entries: &[(&str, Role)]) -> OidcProvider {
        let entry =
            |(group, role): &(&str, Role)| GroupRole { group: (*group).into(), role: *role as i32 };
        OidcProvider { roles: entries.iter().map(entry).collect(), ..OidcProvider::default() }
    }

    #[test]
    fn a_session_survives_only_changes_that_cannot_affect_its_role() {
        let (admins, desk) = (("admins", Role::Administrator), ("desk", Role::Support));
        let current = mapping(&[admins, desk]);
        for (next, expected) in [
            (mapping(&[admins, desk, ("shop", Role::Billing)]), [true, true]),
            (mapping(&[admins]), [true, false]),
            (mapping(&[desk, admins]), [false, false]),
            (OidcProvider { client_secret: "new".into(), ..current.clone() }, [true, true]),
            (OidcProvider { issuer: "other".into(), ..current.clone() }, [false, false]),
            (OidcProvider { groups_claim: "roles".into(), ..current.clone() }, [false, false]),
        ] {
            let found = [admins.1, desk.1].map(|role| survives(role.into(), &current, &next));
            assert_eq!(found, expected, "{next:?}");
        }
    }
}
