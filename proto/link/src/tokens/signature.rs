//! Checks the signatures of JWTs with ring, which TLS needs in any case.

use jsonwebtoken::crypto::{CryptoProvider, JwtVerifier, KeyUtils};
use jsonwebtoken::errors::{ErrorKind, Result};
use jsonwebtoken::signature::{Error, Verifier};
use jsonwebtoken::{Algorithm, DecodingKey, DecodingKeyKind, Validation};
use ring::signature::{self as algorithms, RsaPublicKeyComponents, UnparsedPublicKey};
use serde_json::{Map, Value};

static RING: CryptoProvider = CryptoProvider {
    signer_factory: |_, _| Err(ErrorKind::UnsupportedAlgorithm.into()),
    verifier_factory: |algorithm, key| {
        if algorithm.family() != key.family() {
            return Err(ErrorKind::InvalidKeyFormat.into());
        }
        Ok(Box::new(PublicKey(*algorithm, key.clone())))
    },
    key_utils: KeyUtils::new_unimplemented(),
};

/// Returns the claims of a token that `key` has signed and that satisfies `rules`.
pub(super) fn verified_claims(
    token: &str,
    key: &DecodingKey,
    rules: &Validation,
) -> Result<Map<String, Value>> {
    // A program that links this crate may have chosen another provider. An error means that another thread
    // has just installed one.
    if CryptoProvider::try_get_default().is_none() {
        let _ = RING.install_default();
    }
    Ok(jsonwebtoken::decode(token, key, rules)?.claims)
}

struct PublicKey(Algorithm, DecodingKey);

impl JwtVerifier for PublicKey {
    fn algorithm(&self) -> Algorithm {
        self.0
    }
}

impl Verifier<Vec<u8>> for PublicKey {
    fn verify(&self, message: &[u8], signature: &Vec<u8>) -> std::result::Result<(), Error> {
        let checked = match self.1.kind() {
            DecodingKeyKind::RsaModulusExponent { n, e } => {
                let parameters = match self.0 {
                    Algorithm::RS256 => &algorithms::RSA_PKCS1_2048_8192_SHA256,
                    Algorithm::RS384 => &algorithms::RSA_PKCS1_2048_8192_SHA384,
                    Algorithm::RS512 => &algorithms::RSA_PKCS1_2048_8192_SHA512,
                    Algorithm::PS256 => &algorithms::RSA_PSS_2048_8192_SHA256,
                    Algorithm::PS384 => &algorithms::RSA_PSS_2048_8192_SHA384,
                    Algorithm::PS512 => &algorithms::RSA_PSS_2048_8192_SHA512,
                    _ => return Err(Error::new()),
                };
                RsaPublicKeyComponents { n, e }.verify(parameters, message, signature)
            }
            DecodingKeyKind::SecretOrDer(point) => {
                let algorithm: &dyn algorithms::VerificationAlgorithm = match self.0 {
                    Algorithm::ES256 => &algorithms::ECDSA_P256_SHA256_FIXED,
                    Algorithm::ES384 => &algorithms::ECDSA_P384_SHA384_FIXED,
                    Algorithm::EdDSA => &algorithms::ED25519,
                    _ => return Err(Error::new()),
                };
                UnparsedPublicKey::new(algorithm, point).verify(message, signature)
            }
        };
        checked.map_err(|_| Error::new())
    }
}

#[cfg(test)]
mod tests {
    use super::super::{ALGORITHMS, signature_only};
    use super::*;

    /// `signed.json` has four public keys, and one token for each algorithm, signed by Node.js.
    #[test]
    fn only_the_signing_key_verifies_a_token() {
        let signed: Value = serde_json::from_str(include_str!("signed.json")).unwrap();
        let keys = signed["keys"].as_array().unwrap().iter();
        let keys =
            keys.map(|key| DecodingKey::from_jwk(&serde_json::from_value(key.clone()).unwrap()).unwrap());
        let keys = Vec::from_iter(keys);
        for (at, (algorithm, signer)) in ALGORITHMS.into_iter().zip([0, 0, 0, 0, 0, 0, 1, 2, 3]).enumerate() {
            let token = signed["tokens"][at].as_str().unwrap();
            let verifies = |token: &str, key| verified_claims(token, key, &signature_only(algorithm)).is_ok();
            let accepted = Vec::from_iter((0..keys.len()).filter(|key| verifies(token, &keys[*key])));
            assert_eq!(accepted, [signer], "{algorithm:?}");
            // The claims `{}` become `{ }`.
            assert!(!verifies(&token.replace(".e30.", ".eyB9."), &keys[signer]), "{algorithm:?}");
        }
    }
}
