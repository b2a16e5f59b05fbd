//! Strict parsing of keys and parameters in a request line: invalid UTF-8 is rejected, not replaced.

use axum::extract::{FromRequest, Request};
use axum::http::{Method, Uri};

use super::error::ApiError;
use super::json::whole_body;
use crate::machine::check_key;

/// Maximum number of parameters of a request. No route knows as many.
const PARAMETERS_MAX: usize = 16;

/// Query parameters. Each is taken once; a parameter left at the end is unknown.
#[derive(Debug)]
pub(super) struct Params(Vec<(String, String)>);

/// The parameters in the URL, and in the body of a POST, as a form sends them. Only one of the longest keys fits into a URL.
impl<S: Send + Sync> FromRequest<S> for Params {
    type Rejection = ApiError;

    async fn from_request(request: Request, state: &S) -> Result<Self, ApiError> {
        let params = Self::of(request.uri())?;
        if request.method() != Method::POST {
            return Ok(params);
        }
        let body = whole_body(request, state).await?;
        params.with(std::str::from_utf8(&body).map_err(|_| not_utf8())?)
    }
}

impl Params {
    pub(super) fn of(uri: &Uri) -> Result<Self, ApiError> {
        Self(Vec::new()).with(uri.query().unwrap_or(""))
    }

    fn with(self, query: &str) -> Result<Self, ApiError> {
        let Self(mut params) = self;
        for part in query.split('&').filter(|part| !part.is_empty()) {
            if params.len() >= PARAMETERS_MAX {
                let error =
                    format!("there are more than {PARAMETERS_MAX} parameters: write a & in a key as %26");
                return Err(ApiError::invalid(error));
            }
            let (name, value) = part.split_once('=').unwrap_or((part, ""));
            let name = decode(name, true)?;
            if params.iter().any(|(other, _)| *other == name) {
                return Err(ApiError::invalid(format!(
                    "the parameter {name:?} is given twice: give it once"
                )));
            }
            params.push((name, decode(value, true)?));
        }
        Ok(Self(params))
    }

    pub(super) fn take(&mut self, name: &str) -> Option<String> {
        let at = self.0.iter().position(|(other, _)| other == name)?;
        Some(self.0.swap_remove(at).1)
    }

    /// True for `name`, `name=true` and `name=1`.
    pub(super) fn flag(&mut self, name: &str) -> Result<bool, ApiError> {
        match self.take(name).as_deref() {
            None | Some("false" | "0") => Ok(false),
            Some("" | "true" | "1") => Ok(true),
            Some(other) => Err(ApiError::invalid(format!("{name} is {other:?}: give true or false"))),
        }
    }

    pub(super) fn number(&mut self, name: &str) -> Result<Option<u64>, ApiError> {
        let Some(text) = self.take(name) else { return Ok(None) };
        let number = text.parse();
        number.map(Some).map_err(|_| ApiError::invalid(format!("{name} is {text:?}: give a whole number")))
    }

    /// Rejects the request if parameters are left.
    pub(super) fn finish(self) -> Result<(), ApiError> {
        match self.0.first() {
            None => Ok(()),
            Some((name, _)) => {
                Err(ApiError::invalid(format!("there is no parameter {name:?} here: remove it")))
            }
        }
    }
}

/// Returns the key of a request: the path after `/v1/kv/`, or the parameter `key`, which works for any key.
pub(super) fn key(uri: &Uri, params: &mut Params) -> Result<String, ApiError> {
    let in_path = uri.path().strip_prefix("/v1/kv/").unwrap_or("");
    let key = match params.take("key") {
        Some(_) if !in_path.is_empty() => {
            return Err(ApiError::invalid("the key is given in the path and as a parameter: give it once"));
        }
        Some(key) => key,
        None => decode(in_path, false)?,
    };
    check_key(&key)?;
    Ok(key)
}

/// Decodes percent-encoding. In a query, `+` is a space.
fn decode(text: &str, query: bool) -> Result<String, ApiError> {
    let mut bytes = Vec::with_capacity(text.len());
    let mut rest = text.bytes();
    while let Some(byte) = rest.next() {
        bytes.push(match byte {
            b'+' if query => b' ',
            b'%' => match (rest.next().and_then(digit), rest.next().and_then(digit)) {
                (Some(high), Some(low)) => high << 4 | low,
                _ => {
                    return Err(ApiError::invalid(
                        "a % is not followed by two hexadecimal digits: write it as %25",
                    ));
                }
            },
            other => other,
        });
    }
    String::from_utf8(bytes).map_err(|_| not_utf8())
}

fn not_utf8() -> ApiError {
    ApiError::invalid("a key or parameter is not UTF-8: encode it as text, for example in base64")
}

fn digit(byte: u8) -> Option<u8> {
    char::from(byte).to_digit(16).and_then(|digit| u8::try_from(digit).ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(uri: &str) -> Result<(String, bool), ApiError> {
        let uri: Uri = uri.parse().unwrap();
        let mut params = Params::of(&uri)?;
        let key = key(&uri, &mut params)?;
        let stale = params.flag("stale")?;
        params.finish()?;
        Ok((key, stale))
    }

    #[test]
    fn a_key_stands_in_the_path_or_in_the_query() {
        assert_eq!(parse("/v1/kv/a/b%20c+d?stale").unwrap(), ("a/b c+d".into(), true));
        assert_eq!(parse("/v1/kv?key=a%2Fb+c&stale=false").unwrap(), ("a/b c".into(), false));
        assert_eq!(parse("/v1/kv?key=..").unwrap().0, "..");
        assert_eq!(parse("/v1/kv/%D0%BA").unwrap().0, "к");
    }

    #[test]
    fn what_cannot_be_decoded_is_refused_with_the_way_out() {
        for (uri, text) in [
            ("/v1/kv/a%ff", "not UTF-8"),
            ("/v1/kv?key=%ff", "not UTF-8"),
            ("/v1/kv/a%2", "two hexadecimal digits"),
            ("/v1/kv/a%zz", "two hexadecimal digits"),
            ("/v1/kv/a%00b", "NUL"),
            ("/v1/kv", "empty"),
            ("/v1/kv/?key=", "empty"),
            ("/v1/kv/a?key=b", "give it once"),
            ("/v1/kv/a?stale&stale", "given twice"),
            ("/v1/kv/a?a&b&c&d&e&f&g&h&i&j&k&l&m&n&o&p&q", "more than 16 parameters"),
            ("/v1/kv/a?stael=true", "no parameter \"stael\""),
            ("/v1/kv/a?stale=perhaps", "give true or false"),
        ] {
            let error = parse(uri).unwrap_err().body().error;
            assert!(error.contains(text), "{uri}: {error}");
        }
    }
}
