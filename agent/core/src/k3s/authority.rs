//! k3s renews its other certificates when it starts, but never a CA.

/// How long before a CA expires Muster warns.
pub const CA_WARNING_SECONDS: i64 = 365 * 86_400;
pub const CA_ADVICE: &str =
    "the cluster stops without it, and a restart does not renew a CA. Follow docs/ageing.md#renew-the-cas";

/// Whether a file in k3s's data directory holds a CA. For signing, k3s copies two of them without their chain.
pub fn is_ca(file: &str) -> bool {
    file.ends_with("-ca.crt") || file.ends_with("-ca.nochain.crt")
}
