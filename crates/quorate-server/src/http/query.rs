//! The key in a request line.

use axum::http::Uri;
pub(super) use quorate_service::extension::http::Params;
use quorate_service::extension::http::percent_decode;

use super::error::ApiError;
use crate::machine::check_key;

/// Returns the key of a request: the path after `/v1/kv/`, or the parameter `key`, which works for any key.
pub(super) fn key(uri: &Uri, params: &mut Params) -> Result<String, ApiError> {
    let in_path = uri.path().strip_prefix("/v1/kv/").unwrap_or("");
    let key = match params.take("key") {
        Some(_) if !in_path.is_empty() => {
            return Err(ApiError::invalid("the key is given in the path and as a parameter: give it once"));
        }
        Some(key) => key,
        None => percent_decode(in_path, false)?,
    };
    check_key(&key)?;
    Ok(key)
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
