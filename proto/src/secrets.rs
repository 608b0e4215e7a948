//! The calls whose responses must not cross a network unencrypted.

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
}
