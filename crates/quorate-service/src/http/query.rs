//! Strict parsing of parameters in a request line: invalid UTF-8 is rejected, not replaced.

use axum::extract::{FromRequest, Request};
use axum::http::{Method, Uri};
use percent_encoding::percent_decode_str;

use super::error::ApiError;
use super::json::whole_body;

/// Maximum number of parameters of a request. No route knows as many.
const PARAMETERS_MAX: usize = 16;

/// Query parameters. Each is taken once; a parameter left at the end is unknown.
#[derive(Debug)]
pub struct Params(Vec<(String, String)>);

/// The parameters in the URL, and in the body of a POST, as a form sends them.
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
    /// Parses the query of a URL.
    ///
    /// # Errors
    ///
    /// If a parameter is repeated or badly encoded, or there are more than 16.
    pub fn of(uri: &Uri) -> Result<Self, ApiError> {
        Self(Vec::new()).with(uri.query().unwrap_or(""))
    }

    fn with(self, query: &str) -> Result<Self, ApiError> {
        let Self(mut params) = self;
        for part in query.split('&').filter(|part| !part.is_empty()) {
            if params.len() >= PARAMETERS_MAX {
                let error =
                    format!("there are more than {PARAMETERS_MAX} parameters: write a & in a value as %26");
                return Err(ApiError::invalid(error));
            }
            let (name, value) = part.split_once('=').unwrap_or((part, ""));
            let name = percent_decode(name, true)?;
            if params.iter().any(|(other, _)| *other == name) {
                return Err(ApiError::invalid(format!(
                    "the parameter {name:?} is given twice: give it once"
                )));
            }
            params.push((name, percent_decode(value, true)?));
        }
        Ok(Self(params))
    }

    /// Takes a parameter as text.
    pub fn take(&mut self, name: &str) -> Option<String> {
        let at = self.0.iter().position(|(other, _)| other == name)?;
        Some(self.0.swap_remove(at).1)
    }

    /// True for `name`, `name=true` and `name=1`.
    pub fn flag(&mut self, name: &str) -> Result<bool, ApiError> {
        match self.take(name).as_deref() {
            None | Some("false" | "0") => Ok(false),
            Some("" | "true" | "1") => Ok(true),
            Some(other) => Err(ApiError::invalid(format!("{name} is {other:?}: give true or false"))),
        }
    }

    /// Takes a parameter as a whole number.
    ///
    /// # Errors
    ///
    /// If it is something else.
    pub fn number(&mut self, name: &str) -> Result<Option<u64>, ApiError> {
        let Some(text) = self.take(name) else { return Ok(None) };
        let number = text.parse();
        number.map(Some).map_err(|_| ApiError::invalid(format!("{name} is {text:?}: give a whole number")))
    }

    /// Rejects the request if parameters are left.
    pub fn finish(self) -> Result<(), ApiError> {
        match self.0.first() {
            None => Ok(()),
            Some((name, _)) => {
                Err(ApiError::invalid(format!("there is no parameter {name:?} here: remove it")))
            }
        }
    }
}

/// Decodes percent-encoding. In a query, `+` is a space.
pub fn percent_decode(text: &str, query: bool) -> Result<String, ApiError> {
    // The library would keep such a % as a character, and so read a key that was cut as another one.
    let is_escape = |rest: &str| rest.bytes().take(2).filter(u8::is_ascii_hexdigit).count() == 2;
    if !text.split('%').skip(1).all(is_escape) {
        return Err(ApiError::invalid("a % is not followed by two hexadecimal digits: write it as %25"));
    }
    let text = if query && text.contains('+') { &text.replace('+', " ") } else { text };
    percent_decode_str(text).decode_utf8().map(String::from).map_err(|_| not_utf8())
}

fn not_utf8() -> ApiError {
    ApiError::invalid("the path or a parameter is not UTF-8: encode it as text, for example in base64")
}
