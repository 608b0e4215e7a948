//! The calls whose responses have secrets.

use crate::Method;

impl Method {
    /// Whether the response has the secret of an API token, a sign-on link or a join token.
    #[must_use]
    pub fn returns_token(self) -> bool {
        matches!(
            self,
            Self::CreateToken
                | Self::RotateToken
                | Self::CreateJoinToken
                | Self::CreateConsoleLink
                | Self::CreateTenantLink
                | Self::RedeemConsoleLink
                | Self::FinishSignIn
        )
    }

    /// Whether the response can have a token, a webhook's secret or a guest's password.
    #[must_use]
    pub fn returns_secret(self) -> bool {
        self.returns_token()
            || matches!(self, Self::CreateWebhook | Self::UpdateWebhook | Self::EnterRescue)
    }
}
