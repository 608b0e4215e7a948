//! Derives a person's name and role from the identity provider's claims.

use drover_proto::v1::{OidcProvider, Role};
use drover_types::to_line;
use serde_json::Value;

/// The payload of a verified ID token, and the UserInfo response if it was needed.
pub(in crate::api) struct Claims {
    pub(in crate::api) id_token: Value,
    pub(in crate::api) user_info: Value,
}

impl Claims {
    /// A claim, by its exact name or by a path with dots. An email address counts only if it is
    /// verified, because many providers let users enter any address.
    fn get(&self, name: &str) -> Option<&Value> {
        [&self.id_token, &self.user_info].into_iter().find_map(|claims| {
            let is_verified =
                claims["email_verified"] == true || claims["email_verified"] == "true";
            let nested = || name.split('.').try_fold(claims, |value, key| value.get(key));
            let value = claims.get(name).or_else(nested);
            value.filter(|value| !value.is_null() && (name != "email" || is_verified))
        })
    }

    pub(in crate::api) fn has(&self, name: &str) -> bool {
        self.get(name).is_some()
    }

    fn text(&self, name: &str) -> Option<String> {
        Some(to_line(self.get(name)?.as_str()?)).filter(|text| !text.is_empty())
    }

    /// The verified email address, or else the user name and the subject. Users can often choose
    /// their user name, but never their subject.
    pub(in crate::api) fn person(&self) -> String {
        let subject = self.text("sub").unwrap_or_default();
        let name = match (self.text("email"), self.text("preferred_username")) {
            (Some(email), _) => email,
            (None, Some(user)) => format!("{user:.40} (subject {subject})"),
            (None, None) => format!("subject {subject}"),
        };
        to_line(&name)
    }

    /// The role of the first entry that names one of the person's groups.
    pub(in crate::api) fn role(&self, settings: &OidcProvider) -> Option<Role> {
        let claim = self.get(&settings.groups_claim)?;
        let groups = claim.as_array().map_or_else(|| std::slice::from_ref(claim), Vec::as_slice);
        // Zitadel maps each role to the organisations that have granted it.
        let is_granted = |name: &str| claim[name].as_object().is_some_and(|by| !by.is_empty());
        let has = |name: &str| groups.iter().any(|group| group == name) || is_granted(name);
        settings.roles.iter().find(|entry| has(&entry.group)).map(|entry| entry.role())
    }
}

#[cfg(test)]
mod tests {
    use drover_proto::v1::GroupRole;
    use serde_json::json;

    use super::*;

    #[test]
    fn an_unverified_email_address_is_not_the_name() {
        let email = "ada@example.com";
        for (id_token, user_info, expected) in [
            (json!({"email": email, "email_verified": true}), json!(null), email),
            (json!({}), json!({"email": email, "email_verified": "true"}), email),
            (json!({"sub": "7", "email": email}), json!({"email_verified": true}), "subject 7"),
            (json!({"sub": "7", "preferred_username": "a\nb"}), json!(null), "a b (subject 7)"),
        ] {
            assert_eq!(Claims { id_token, user_info }.person(), expected);
        }
    }

    #[test]
    fn groups_are_found_in_arrays_strings_and_nested_claims() {
        let entry = |group: &str, role: Role| GroupRole { group: group.into(), role: role.into() };
        let roles = vec![entry("a", Role::Operator), entry("b", Role::Support)];
        for (claim, id_token, expected) in [
            ("groups", json!({"groups": [1, "b", "a"]}), Some(Role::Operator)),
            ("groups", json!({"groups": "b"}), Some(Role::Support)),
            ("groups", json!({"groups": ["A", "ab", "a b"]}), None),
            ("groups", json!({"groups": {"a": true}}), None),
            ("urn:roles", json!({"urn:roles": {"a": {}, "b": {"1": "org"}}}), Some(Role::Support)),
            ("realm_access.roles", json!({"realm_access": {"roles": ["b"]}}), Some(Role::Support)),
            ("https://x.example/g", json!({"https://x.example/g": ["b"]}), Some(Role::Support)),
            ("email", json!({"email": "a", "email_verified": false}), None),
        ] {
            let (groups_claim, roles) = (claim.into(), roles.clone());
            let settings = OidcProvider { groups_claim, roles, ..OidcProvider::default() };
            let claims = Claims { id_token, user_info: Value::Null };
            assert_eq!(claims.role(&settings), expected, "{}", claims.id_token);
        }
    }
}
