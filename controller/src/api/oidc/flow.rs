//! The authorization code flow of OpenID Connect, with PKCE (RFC 7636).
//!
//! The browser keeps the state and the PKCE verifier. The nonce is a hash of the verifier, so only
//! that browser can use the ID token, even if the provider ignores PKCE, and the controllers store
//! nothing between the two steps.
//!
//! Anonymous callers therefore cannot fill the store, and any leader can finish the flow.

use std::borrow::Cow;

use base64::Engine as _;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use drover_proto::v1::{BeginSignInResponse, OidcProvider};
use openidconnect::core::{
    CoreAuthenticationFlow, CoreClient, CoreClientAuthMethod, CoreGenderClaim, CoreIdToken,
    CoreProviderMetadata, CoreTokenResponse,
};
use openidconnect::{
    AdditionalClaims, AuthType, AuthorizationCode, ClaimsVerificationError, ClientId, ClientSecret,
    CsrfToken, DiscoveryError, EndpointMaybeSet, EndpointNotSet, EndpointSet, IssuerUrl, Nonce,
    OAuth2TokenResponse, PkceCodeChallenge, PkceCodeVerifier, RedirectUrl, RequestTokenError,
    Scope, SubjectIdentifier, TokenResponse, UserInfoClaims,
};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use super::claims::Claims;
use super::transport::{Transport, causes};
use crate::api::access::hash;

/// The reason why a step of the flow failed.
#[derive(Clone, Debug)]
pub(in crate::api) enum Failure {
    /// The provider is unreachable or misconfigured.
    Unusable(String),
    /// The code or the ID token is invalid.
    Rejected(String),
}

fn unusable(error: impl std::error::Error + 'static) -> Failure {
    Failure::Unusable(causes(&error))
}

type DiscoveredClient = CoreClient<
    EndpointSet,
    EndpointNotSet,
    EndpointNotSet,
    EndpointNotSet,
    EndpointMaybeSet,
    EndpointMaybeSet,
>;

/// The claims that the standard does not define, such as groups.
#[derive(Debug, Deserialize, Serialize)]
struct OtherClaims {
    #[serde(flatten)]
    claims: Map<String, Value>,
}

impl AdditionalClaims for OtherClaims {}

/// An identity provider whose endpoints and signing keys are known.
pub(in crate::api) struct Provider {
    settings: OidcProvider,
    transport: Transport,
    client: DiscoveredClient,
}

impl Provider {
    /// Reads the discovery document and the signing keys.
    pub(in crate::api) async fn discover(settings: OidcProvider) -> Result<Self, Failure> {
        let transport = Transport::new(&settings);
        let issuer = IssuerUrl::new(settings.issuer.clone()).map_err(unusable)?;
        let metadata = CoreProviderMetadata::discover_async(issuer, &transport).await;
        let metadata = metadata.map_err(|error| match &error {
            // Authentik's key set is an empty object until its provider has a key.
            DiscoveryError::Parse(cause) if cause.to_string().contains("missing field `keys`") => {
                Failure::Unusable("it publishes no signing keys: give it an RSA or EC key".into())
            }
            _ => unusable(error),
        })?;
        let Some(token_endpoint) = metadata.token_endpoint() else {
            return Err(Failure::Unusable("the discovery document has no token_endpoint".into()));
        };
        transport.check(token_endpoint.as_str()).map_err(unusable)?;
        transport.check(metadata.authorization_endpoint().as_str()).map_err(unusable)?;
        let methods = metadata.token_endpoint_auth_methods_supported();
        let auth_type = match methods {
            Some(all) if !all.contains(&CoreClientAuthMethod::ClientSecretBasic) => {
                AuthType::RequestBody
            }
            _ => AuthType::BasicAuth,
        };
        let id = ClientId::new(settings.client_id.clone());
        let secret = Some(settings.client_secret.clone()).filter(|secret| !secret.is_empty());
        let client =
            CoreClient::from_provider_metadata(metadata, id, secret.map(ClientSecret::new));
        Ok(Self { settings, transport, client: client.set_auth_type(auth_type) })
    }

    /// Builds the authorization request.
    pub(in crate::api) fn begin(&self, redirect_url: RedirectUrl) -> BeginSignInResponse {
        let (challenge, verifier) = PkceCodeChallenge::new_random_sha256();
        let nonce = nonce(verifier.secret());
        let flow = CoreAuthenticationFlow::AuthorizationCode;
        let (url, state, _) = self
            .client
            .authorize_url(flow, CsrfToken::new_random, move || nonce)
            .add_scopes(self.settings.scopes.iter().cloned().map(Scope::new))
            .set_pkce_challenge(challenge)
            .set_redirect_uri(Cow::Owned(redirect_url))
            .url();
        BeginSignInResponse {
            authorization_url: url.into(),
            state: state.into_secret(),
            verifier: verifier.into_secret(),
        }
    }

    /// Exchanges the authorization code for tokens, which are not yet verified.
    pub(in crate::api) async fn exchange(
        &self,
        redirect_url: RedirectUrl,
        code: &str,
        verifier: &str,
    ) -> Result<CoreTokenResponse, Failure> {
        let request = self.client.exchange_code(AuthorizationCode::new(code.into()));
        let request = request
            .map_err(unusable)?
            .set_pkce_verifier(PkceCodeVerifier::new(verifier.into()))
            .set_redirect_uri(Cow::Owned(redirect_url));
        request.request_async(&self.transport).await.map_err(|error| match error {
            RequestTokenError::ServerResponse(response) => Failure::Rejected(response.to_string()),
            error => unusable(error),
        })
    }

    /// Whether the ID token's signature fails with the keys that were read at discovery.
    pub(in crate::api) fn lacks_key(&self, tokens: &CoreTokenResponse, verifier: &str) -> bool {
        let verified = tokens.id_token().map(|id_token| self.verify(id_token, verifier));
        matches!(verified, Some(Err(ClaimsVerificationError::SignatureVerification(_))))
    }

    /// Checks the signature, issuer, audience, expiry and nonce.
    fn verify(
        &self,
        id_token: &CoreIdToken,
        verifier: &str,
    ) -> Result<SubjectIdentifier, ClaimsVerificationError> {
        // Zitadel adds its project as an audience, and names the client as the authorized party.
        let is_for_us = payload(id_token)["azp"] == self.settings.client_id;
        let checks =
            self.client.id_token_verifier().set_other_audience_verifier_fn(move |_| is_for_us);
        let claims = id_token.claims(&checks, &nonce(verifier))?;
        Ok(claims.subject().clone())
    }

    /// Verifies the ID token, and adds the UserInfo claims if it lacks the groups or a name.
    pub(in crate::api) async fn claims(
        &self,
        tokens: &CoreTokenResponse,
        verifier: &str,
    ) -> Result<Claims, Failure> {
        let missing = || Failure::Unusable("the token response has no id_token".into());
        let id_token = tokens.id_token().ok_or_else(missing)?;
        let subject = self.verify(id_token, verifier);
        let subject = subject.map_err(|error| Failure::Rejected(causes(&error)))?;
        let mut claims = Claims { id_token: payload(id_token), user_info: Value::Null };
        let has_groups = claims.has(&self.settings.groups_claim);
        if has_groups && (claims.has("email") || claims.has("preferred_username")) {
            return Ok(claims);
        }
        // The endpoint is optional.
        let Ok(request) = self.client.user_info(tokens.access_token().clone(), Some(subject))
        else {
            return Ok(claims);
        };
        let response: Result<UserInfoClaims<OtherClaims, CoreGenderClaim>, _> =
            request.request_async(&self.transport).await;
        match response {
            Ok(info) => claims.user_info = serde_json::to_value(info).unwrap_or_default(),
            Err(error) if !has_groups => {
                let (claim, why) = (&self.settings.groups_claim, causes(&error));
                let message = format!("the ID token lacks \"{claim}\", and UserInfo failed: {why}");
                return Err(Failure::Unusable(message));
            }
            // The subject can serve as the name.
            Err(_) => {}
        }
        Ok(claims)
    }
}

/// The prefix keeps the nonce different from the PKCE challenge.
fn nonce(verifier: &str) -> Nonce {
    Nonce::new(hash(&format!("nonce {verifier}")))
}

/// All claims of a token that the crate has parsed, including those that it ignores.
fn payload(id_token: &CoreIdToken) -> Value {
    let text = id_token.to_string();
    let json = text.split('.').nth(1).and_then(|part| BASE64_URL_SAFE_NO_PAD.decode(part).ok());
    json.and_then(|json| serde_json::from_slice(&json).ok()).unwrap_or_default()
}
