//! Revocation and rotation of tokens that have descendants.

use super::roles::Provider;
use super::*;

impl Rest {
    /// The same client with the token's new secret.
    async fn rotate(&self, id: &str, body: Value) -> Self {
        let rotated = self.ok(&format!("POST tokens/{id}:rotate"), body).await;
        Self { token: text(&rotated["secret"]), ..self.clone() }
    }

    /// A customer's session from a new sign-on link.
    async fn open_account(&self, tenant: &str) -> Self {
        let link = self.ok(&format!("POST tenants/{tenant}:createLink"), json!({})).await;
        let secret = text(&link["path"]).replace("/#link=", "");
        let session =
            self.anonymous().ok("POST consoleLinks:redeem", json!({"secret": secret})).await;
        Self { token: text(&session["token"]), ..self.clone() }
    }

    async fn has_ended(&self, reason: &str) {
        self.refuses("GET whoami", json!({}), &format!("401 {reason}")).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn customers_keep_their_access_when_billing_is_rotated_and_lose_it_when_it_is_revoked() {
    let Provider { admin, bob, .. } = &Provider::start().await;
    let old = admin.with(json!({"name": "tokens/shop", "role": "ROLE_BILLING"})).await;
    let session = old.open_account("acme").await;
    let first = session.with(json!({"name": "tokens/acme--first"})).await;
    let second = first.with(json!({"name": "tokens/acme--second"})).await;

    let shop = admin.rotate("shop", json!({})).await;
    old.has_ended("TOKEN_UNKNOWN").await;
    for kept in [&shop, &session, &first, &second] {
        kept.get("whoami").await;
    }
    assert_eq!(items(&admin.get("tokens?ancestor=tokens/shop").await["tokens"]).len(), 2);

    let revoked = admin.ok("POST tokens/shop:revoke", json!({})).await;
    let tokens = ["tokens/acme--first", "tokens/acme--second"];
    assert_eq!(revoked["alsoRevoked"], json!({"tokenCount": 2, "tokens": tokens, "linkCount": 1}));
    assert_eq!(admin.get("audit?search=RevokeToken").await["entries"][0]["target"], "tokens/shop");
    session.has_ended("LINK_ENDED").await;
    for ended in [&shop, &first, &second] {
        ended.has_ended("TOKEN_REVOKED").await;
    }
    bob.get("whoami").await;
    admin.refuses("POST tokens/shop:rotate", json!({}), "400 TOKEN_NOT_ROTATABLE").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rotation_gives_a_tenants_token_no_more_than_it_has() {
    let Provider { admin, acme, bob, .. } = &Provider::start().await;
    let lasting = acme.with(json!({"name": "tokens/acme--lasting"})).await;
    let child = lasting.with(json!({"name": "tokens/acme--child"})).await;
    let body = json!({"token": {"name": "tokens/acme--brief"}, "lifetime": "600s"});
    let created = acme.ok("POST tokens", body).await;
    let brief = Rest { token: text(&created["secret"]), ..acme.clone() };
    for (who, id, expected) in [
        (bob, "acme--lasting", "404"),
        (acme, "acme", "404"),
        (&child, "acme--lasting", "400 TOKEN_NOT_ROTATABLE"),
        (admin, "acme--lasting", "400 TOKEN_NOT_ROTATABLE"),
    ] {
        who.refuses(&format!("POST tokens/{id}:rotate"), json!({}), expected).await;
    }
    bob.refuses("GET tokens?ancestor=tokens/acme--lasting", json!({}), "404").await;

    let brief = brief.rotate("acme--brief", json!({"lifetime": "86400s"})).await;
    let lasting = brief.rotate("acme--lasting", json!({})).await;
    for rotated in [&brief, &lasting] {
        let token = &rotated.get("whoami").await["token"];
        assert_eq!(token["expireTime"], created["token"]["expireTime"]);
    }
    assert_eq!(items(&acme.get("tokens").await["tokens"]).len(), 3);
    child.get("whoami").await;
    acme.ok("POST tokens/acme--brief:revoke", json!({})).await;
    lasting.has_ended("TOKEN_REVOKED").await;
}
