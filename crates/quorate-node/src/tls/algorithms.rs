//! Names the algorithm of a key or a signature that the TLS library does not support. Its own errors list bytes.

use rustls::pki_types::PrivateKeyDer;
use x509_parser::asn1_rs::Oid;
use x509_parser::objects::{oid_registry, oid2sn};

use super::formats::{Element, OBJECT_IDENTIFIER, SEQUENCE, elements};

/// The tag of the curve in a key in SEC 1 (RFC 5915).
const PARAMETERS: u8 = 0xa0;

/// Why a private key cannot be used, and the remedy.
pub(super) fn unsupported_key(key: &PrivateKeyDer<'_>) -> String {
    let name = match key {
        PrivateKeyDer::Pkcs1(_) => "RSA".to_owned(),
        _ => {
            let fields = elements(key.secret_der()).take(1).flat_map(|key| elements(key.content));
            let mut algorithm = fields.filter(|field| [SEQUENCE, PARAMETERS].contains(&field.tag));
            names(algorithm.next().map_or(&[][..], |field| field.content))
        }
    };
    format!(
        "the private key ({name}) has an unsupported algorithm or size, or is damaged; use ECDSA on P-256 or P-384, Ed25519, or RSA \
         with 2048 to 4096 bits"
    )
}

/// Why a signature cannot be verified, and the remedy. Both algorithms are contents of an `AlgorithmIdentifier` (RFC 5280).
pub(super) fn unsupported_signature(signature: &[u8], issuer_key: Option<&[u8]>) -> String {
    let by_key = issuer_key.map(|key| format!(" by a key of the type {}", names(key))).unwrap_or_default();
    format!(
        "a signature with {}{by_key} is not supported; let the authority sign with ECDSA on P-256 or P-384 and SHA-256 or SHA-384, \
         with Ed25519, or with RSA and SHA-256, SHA-384 or SHA-512",
        names(signature)
    )
}

/// The names of the object identifiers among these values, as OpenSSL prints them.
fn names(values: &[u8]) -> String {
    let name = |value: Element<'_>| {
        let oid = Oid::new(value.content.into());
        oid2sn(&oid, oid_registry()).map_or_else(|_| oid.to_id_string(), str::to_owned)
    };
    // An algorithm and its curve. Real identifiers are short, and the limit keeps other content of a damaged key out of the text.
    let identifiers = elements(values)
        .filter(|value| value.tag == OBJECT_IDENTIFIER && (3..=12).contains(&value.content.len()));
    let names: Vec<String> = identifiers.take(2).map(name).collect();
    if names.is_empty() { "an unknown algorithm".to_owned() } else { names.join(" ") }
}
