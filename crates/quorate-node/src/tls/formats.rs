//! Certificates, keys and revocation lists in PEM (RFC 7468) and DER.
//!
//! PEM is read also after it has passed through YAML, JSON, a variable or a mail. Causes are constant texts, because any file
//! may hold a private key.

use std::io;
use std::path::Path;

use rustls::pki_types::pem::{PemObject as _, SectionKind};
use rustls::pki_types::{CertificateDer, CertificateRevocationListDer, PrivateKeyDer};

use super::files::TlsError;
use crate::util::input;
use crate::util::secret::shown_file;

/// Maximum size of a file in bytes. Revocation lists of large authorities have tens of megabytes.
pub const FILE_BYTES_MAX: u64 = 64 * 1024 * 1024;

const BEGIN: &str = "-----BEGIN ";
const HYPHENS: &str = "-----";

/// The beginning of the key that decrypts backups, in the guide.
const AGE_KEY: &str = "AGE-SECRET-KEY-";

/// What editors, shells and mail programs put around the lines of a text.
const DECORATION: [char; 5] = ['"', '\'', '`', '>', '\\'];

/// Tags of DER (ITU-T X.690).
const INTEGER: u8 = 0x02;
const OCTET_STRING: u8 = 0x04;
pub(super) const OBJECT_IDENTIFIER: u8 = 0x06;
const TIMES: [u8; 2] = [0x17, 0x18];
pub(super) const SEQUENCE: u8 = 0x30;

const ENCRYPTED: PartKind = PartKind::Other(
    "an encrypted private key; write it without a password (`openssl pkey`), in a file that only the node reads",
);
const PKCS_7: PartKind = PartKind::Other("a bundle in PKCS #7; convert it with `openssl pkcs7 -print_certs`");
const PKCS_12: PartKind = PartKind::Other("an archive in PKCS #12; convert it with `openssl pkcs12 -nodes`");
const PUBLIC_KEY: PartKind = PartKind::Other("a public key");
const REQUEST: PartKind =
    PartKind::Other("a request for a certificate, which an authority has to sign first");
const UNKNOWN: PartKind = PartKind::Other("something else in PEM or DER");

/// What a part of a file is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum PartKind {
    Certificate,
    Key,
    List,
    /// Its description, and how to convert it.
    Other(&'static str),
}

/// A part of a file, and its DER or why that cannot be decoded.
type Part = (PartKind, Result<Vec<u8>, &'static str>);

/// A value in DER.
pub(super) struct Element<'a> {
    pub(super) tag: u8,
    pub(super) content: &'a [u8],
    /// With tag and length.
    whole: &'a [u8],
}

/// Reads a file with certificates, a key or revocation lists. Blocks.
pub(super) fn read(file: &Path) -> Result<Vec<u8>, TlsError> {
    input::bytes(file, FILE_BYTES_MAX).map_err(|error| TlsError::new(shown_file(file), error))
}

/// Decodes at least one certificate.
pub(super) fn certificates(content: &[u8]) -> Result<Vec<CertificateDer<'static>>, String> {
    decode(content, PartKind::Certificate)
}

/// Decodes at least one revocation list.
pub(super) fn lists(content: &[u8]) -> Result<Vec<CertificateRevocationListDer<'static>>, String> {
    decode(content, PartKind::List)
}

/// Decodes the first private key.
pub(super) fn key(content: &[u8]) -> Result<PrivateKeyDer<'static>, String> {
    let first: Option<Vec<u8>> = decode(content, PartKind::Key)?.into_iter().next();
    first.and_then(|der| der.try_into().ok()).ok_or_else(|| "the private key is damaged".to_owned())
}

/// Whether a file holds a key, a certificate or a revocation list, in PEM or DER. A dump or a backup with such a value does not count.
pub fn holds_credentials(content: &[u8]) -> bool {
    if let Some(parts) = der_parts(content) {
        return parts.iter().any(|(kind, _)| *kind != UNKNOWN);
    }

    // In a dump, no line begins with a value. A backup is no text.
    let begins_section = |line: &str| {
        let label = line.trim().strip_prefix(BEGIN).and_then(|rest| rest.strip_suffix(HYPHENS));
        label.is_some_and(|label| PartKind::of_label(label) != UNKNOWN)
    };
    text(content).is_ok_and(|text| text.lines().any(|line| begins_section(line) || line.starts_with(AGE_KEY)))
}

fn decode<T: From<Vec<u8>>>(content: &[u8], wanted: PartKind) -> Result<Vec<T>, String> {
    let parts = match der_parts(content) {
        Some(parts) => parts,
        // No text: the error below names the format.
        None if content.contains(&0) && PartKind::of_start(content).is_some() => Vec::new(),
        None => pem_parts(&text(content).map_err(|error| error.to_string())?),
    };
    let (found, others): (Vec<Part>, Vec<Part>) = parts.into_iter().partition(|(kind, _)| *kind == wanted);
    if !found.is_empty() {
        return found.into_iter().map(|(_, der)| Ok(der?.into())).collect();
    }
    // In a file with a certificate and an encrypted key, the key is the cause.
    let rank = |kind: &PartKind| (*kind == UNKNOWN, !matches!(kind, PartKind::Other(_)));
    let other =
        others.into_iter().map(|(kind, _)| kind).min_by_key(rank).or_else(|| PartKind::of_start(content));
    let wanted = wanted.name().trim_start_matches("a ");
    Err(match other {
        Some(ENCRYPTED) => format!("it holds no usable {wanted}, but {}", ENCRYPTED.name()),
        Some(other) => format!("it holds no {wanted}, but {}", other.name()),
        None => format!("it holds no {wanted} in PEM or DER"),
    })
}

/// The text of a file in PEM.
///
/// PEM is ASCII, which has zero bytes only in UTF-16. Without them, the encoding does not matter: other characters occur only in the
/// comments around the sections, where OpenSSL writes names in Latin-1.
fn text(content: &[u8]) -> io::Result<String> {
    if content.contains(&0) {
        return input::decode(content);
    }
    Ok(String::from_utf8_lossy(content).replace(input::MARK, ""))
}

/// The sections of a text. Those that were turned into comments do not count: an authority may be no longer trusted.
fn pem_parts(text: &str) -> Vec<Part> {
    let is_decoration = |c: char| c.is_whitespace() || DECORATION.contains(&c);
    let is_comment = |line: &str| line.trim_start().starts_with(['#', ';']);
    let lines: Vec<&str> = text.split(['\r', '\n']).filter(|line| !is_comment(line)).collect();
    let text = lines.join("\n").replace(r"\n", "\n").replace(r"\r", "\n");
    let sections = text.split(BEGIN);
    let sections = sections.clone().zip(sections.skip(1)).filter(|(before, _)| {
        // Before a section, its line may have the name of a variable, or the end of another section.
        let before = before.rsplit('\n').next().unwrap_or_default().trim_end_matches(is_decoration);
        before.is_empty() || before.ends_with(['=', ':', '-', ',', '['])
    });
    let part = |(_, section): (&str, &str)| {
        let (label, rest) = section.split_once(HYPHENS).unwrap_or((section, ""));
        let kind =
            if rest.contains("Proc-Type: 4,ENCRYPTED") { ENCRYPTED } else { PartKind::of_label(label) };
        let Some((body, _)) = rest.split_once("-----END ") else {
            return (kind, Err("it is cut off: a line that begins with -----END is missing"));
        };
        // Under this label, base64 is decoded in constant time.
        let body = body.replace(is_decoration, "");
        let plain = format!("{BEGIN}PRIVATE KEY-----\n{body}\n-----END PRIVATE KEY-----\n");
        let der = <(SectionKind, Vec<u8>)>::from_pem_slice(plain.as_bytes()).map(|(_, der)| der);
        (kind, der.map_err(|_| "it has other text than base64 between the lines BEGIN and END"))
    };
    sections.map(part).collect()
}

/// The values of a file in DER. `None` if it is not in DER.
fn der_parts(content: &[u8]) -> Option<Vec<Part>> {
    let values: Vec<Element<'_>> = elements(content).take_while(|value| value.tag == SEQUENCE).collect();
    let rest = content.get(values.iter().map(|value| value.whole.len()).sum::<usize>()..)?;
    let part = |value: &Element<'_>| (PartKind::of_der(value.content), Ok(value.whole.to_vec()));
    rest.trim_ascii().is_empty().then(|| values.iter().map(part).collect())
}

/// The values at the beginning of these bytes, as far as they are complete.
pub(super) fn elements(mut bytes: &[u8]) -> impl Iterator<Item = Element<'_>> {
    std::iter::from_fn(move || {
        let (&[tag, first], rest) = bytes.split_first_chunk()?;
        let (length, rest) = match first {
            0..=0x7f => (usize::from(first), rest),
            0x81..=0x84 => {
                let (digits, rest) = rest.split_at_checked(usize::from(first - 0x80))?;
                (digits.iter().fold(0, |length, digit| length << 8 | usize::from(*digit)), rest)
            }
            _ => return None,
        };
        let (content, rest) = rest.split_at_checked(length)?;
        let whole = bytes.get(..bytes.len() - rest.len())?;
        bytes = rest;
        Some(Element { tag, content, whole })
    })
}

impl PartKind {
    fn of_label(label: &str) -> Self {
        match label {
            "CERTIFICATE" => Self::Certificate,
            "PRIVATE KEY" | "RSA PRIVATE KEY" | "EC PRIVATE KEY" => Self::Key,
            "X509 CRL" => Self::List,
            "ENCRYPTED PRIVATE KEY" => ENCRYPTED,
            "PKCS7" => PKCS_7,
            "PUBLIC KEY" | "RSA PUBLIC KEY" => PUBLIC_KEY,
            "CERTIFICATE REQUEST" | "NEW CERTIFICATE REQUEST" => REQUEST,
            "OPENSSH PRIVATE KEY" => Self::Other("a key for SSH"),
            "TRUSTED CERTIFICATE" => Self::Other("one with trust settings; remove them with `openssl x509`"),
            _ => UNKNOWN,
        }
    }

    /// Tells the formats apart by the first fields of their outer sequence.
    fn of_der(content: &[u8]) -> Self {
        let mut fields = elements(content).map(|field| (field.tag, field.content));
        match (fields.next(), fields.next()) {
            (Some((INTEGER, [0 | 1])), _) => Self::Key,
            (Some((INTEGER, [3])), _) => PKCS_12,
            (Some((OBJECT_IDENTIFIER, _)), _) => PKCS_7,
            (Some((SEQUENCE, _)), Some((OCTET_STRING, _))) => ENCRYPTED,
            (Some((SEQUENCE, [OBJECT_IDENTIFIER, ..])), _) => PUBLIC_KEY,
            (Some((SEQUENCE, signed)), _) if elements(signed).any(|field| TIMES.contains(&field.tag)) => {
                Self::List
            }
            // A request has four fields, and a certificate at least six.
            (Some((SEQUENCE, signed)), _) if elements(signed).count() <= 4 => REQUEST,
            (Some((SEQUENCE, _)), _) => Self::Certificate,
            _ => UNKNOWN,
        }
    }

    /// Recognizes a file that is neither PEM nor DER.
    fn of_start(content: &[u8]) -> Option<Self> {
        Some(match content.trim_ascii_start() {
            [SEQUENCE, 0x80, INTEGER, ..] => PKCS_12,
            [SEQUENCE, 0x80, OBJECT_IDENTIFIER, ..] => PKCS_7,
            [SEQUENCE, 0x81..=0x84, ..] => Self::Other("DER that is cut off or damaged"),
            [0xfe, 0xed, 0xfe, 0xed, ..] => {
                Self::Other("a key store of Java; export its content with `keytool`")
            }
            // Hyphens in base64, as in the secrets of Kubernetes; and the start of a sequence.
            [b'L', b'S', b'0', b't', ..] | [b'M', b'I', b'G'..=b'I', ..] => {
                Self::Other("base64 without the lines BEGIN and END; decode it with `base64 -d`")
            }
            _ => return None,
        })
    }

    fn name(self) -> &'static str {
        match self {
            Self::Certificate => "a certificate",
            Self::Key => "a private key",
            Self::List => "a revocation list",
            Self::Other(name) => name,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tls::Authority;
    use crate::util::input::tests::saved;

    /// A chain of two certificates, a key and a revocation list in PEM.
    fn issued() -> [String; 3] {
        let authority = Authority::create().unwrap();
        let issued = authority.issue(1, "main", &[], 1).unwrap();
        let list = authority.revoke(&[&issued.certificate]).unwrap();
        [issued.certificate + &authority.certificate().unwrap(), issued.key, list]
    }

    /// What the strict parser finds.
    fn der_of(pem: &str) -> Vec<Vec<u8>> {
        <(SectionKind, Vec<u8>)>::pem_slice_iter(pem.as_bytes()).map(|section| section.unwrap().1).collect()
    }

    #[test]
    fn files_are_read_as_people_have_them() {
        for (pem, kind) in issued().iter().zip([PartKind::Certificate, PartKind::Key, PartKind::List]) {
            let each_line = |change: fn(&str) -> String| pem.lines().map(change).collect::<String>();
            let texts = [
                format!("tls.crt: |\n{}", each_line(|line| format!("    {line}\n"))),
                each_line(|line| format!("\t{line}  \n")),
                each_line(|line| format!("> {line}\n")),
                each_line(|line| format!("\"{line}\\n\"\n")),
                format!("\"{}\"", pem.trim_end()),
                format!("# of node 1\nexport PEM='{pem}'\nOTHER=1\n"),
                serde_json::json!({ "pem": pem.replace('\n', "\r\n") }).to_string().replace('/', "\\/"),
                pem.replace('\n', " "),
                pem.replace('\n', ""),
            ];
            let latin = [b"Name: M\xfcnchen\n", pem.as_bytes()].concat();
            let der = der_of(pem);
            let files =
                texts.map(String::into_bytes).into_iter().chain(saved(pem)).chain([latin, der.concat()]);
            for (number, file) in files.enumerate() {
                assert_eq!(decode::<Vec<u8>>(&file, kind).as_ref(), Ok(&der), "{kind:?}, file {number}");
            }
        }
    }

    #[test]
    fn credentials_are_recognized_but_not_as_values() {
        for pem in issued() {
            assert!(holds_credentials(pem.as_bytes()) && holds_credentials(&der_of(&pem).concat()));
            assert!(!holds_credentials(serde_json::json!({ "text": pem }).to_string().as_bytes()));
            assert!(!holds_credentials(format!("QRTSNAP\n\0\n{pem}").as_bytes()));
        }
        assert!(holds_credentials(format!("# created: today\n{AGE_KEY}1\n").as_bytes()));
        assert!(!holds_credentials(b"") && !holds_credentials(b"0\n"));
    }

    #[test]
    fn a_section_that_was_turned_into_a_comment_is_not_read() {
        let ([trusted, ..], [former, ..]) = (issued(), issued());
        for comment in [
            former.lines().map(|line| format!("# {line}\n")).collect(),
            former.replace(BEGIN, &format!("// {BEGIN}")),
            former.replace(BEGIN, &format!("old {BEGIN}")),
            format!("#CA={former:?}\n"),
        ] {
            let file = comment + &trusted;
            assert_eq!(decode::<Vec<u8>>(file.as_bytes(), PartKind::Certificate), Ok(der_of(&trusted)));
        }
    }

    #[test]
    fn what_cannot_be_read_is_named() {
        let [chain, pem, list] = issued();
        let older = "EC PRIVATE KEY-----\nProc-Type: 4,ENCRYPTED\nDEK-Info: AES-128-CBC,00\n\n";
        let pair = rcgen::KeyPair::generate().unwrap();
        let request = rcgen::CertificateParams::default().serialize_request(&pair).unwrap();
        let der = der_of(&pem).concat();
        let files: [(Vec<u8>, &str); 14] = [
            (chain.clone().into(), "but a certificate"),
            (der_of(&list).concat(), "but a revocation list"),
            ((chain + &pem.replace("PRIVATE", "ENCRYPTED PRIVATE")).into(), "an encrypted private key"),
            (pem.replacen("PRIVATE KEY-----\n", older, 1).into(), "an encrypted private key"),
            (b"\x30\x08\x30\x03\x06\x01\x2a\x04\x01\x00".into(), "an encrypted private key"),
            (b"\x30\x05\x02\x01\x03\x30\x00".into(), "PKCS #12"),
            (b"\x30\x03\x06\x01\x2a".into(), "PKCS #7"),
            (request.der().to_vec(), "a request for a certificate"),
            (der_of(&pair.public_key_pem()).concat(), "a public key"),
            (der[..100].into(), "DER that is cut off"),
            (pem[..100].into(), "cut off"),
            (pem.replace("\n-----END", "!\n-----END").into(), "other text than base64"),
            (pem.lines().nth(1).unwrap().into(), "base64 -d"),
            (Vec::new(), "holds no private key in PEM or DER"),
        ];
        for (file, cause) in files {
            let error = key(&file).unwrap_err();
            assert!(error.contains(cause), "{cause}: {error}");
        }
    }
}
