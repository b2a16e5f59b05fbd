//! What the headers of a request say about its body, and about the response that its client wants (RFC 9110).

use axum::extract::Request;
use axum::http::{HeaderMap, HeaderName, Method, StatusCode, header};

use super::error::ApiError;

/// Rejects a body that is only a part of what its client means (section 14.5). It would replace the whole value.
pub(super) fn check_whole(request: &Request) -> Result<(), ApiError> {
    if request.method() != Method::GET && request.headers().contains_key(header::CONTENT_RANGE) {
        let error = "content-range is not supported: an upload cannot be continued; send the whole value without this header";
        return Err(ApiError::invalid(error));
    }
    Ok(())
}

/// Rejects a compressed body, whose coded bytes would be taken for the value (section 8.4, and section 6.1 of RFC 9112).
pub(super) fn check_uncoded(request: &Request) -> Result<(), ApiError> {
    for (name, plain) in [(header::CONTENT_ENCODING, "identity"), (header::TRANSFER_ENCODING, "chunked")] {
        if !lists_only(request.headers(), &name, plain) {
            let error = format!(
                "{name} is not supported, except for {plain}: send the body uncompressed, without this header"
            );
            return Err(ApiError::new(StatusCode::UNSUPPORTED_MEDIA_TYPE, "invalid", error));
        }
    }
    Ok(())
}

/// Whether the lines of a header name no other coding than this one, and that at most once. hyper removes only one layer of chunks.
fn lists_only(headers: &HeaderMap, name: &HeaderName, coding: &str) -> bool {
    let entries = headers.get_all(name).iter().flat_map(|line| line.as_bytes().split(|byte| *byte == b','));
    let mut codings = entries.map(<[u8]>::trim_ascii).filter(|entry| !entry.is_empty());
    codings.next().is_none_or(|first| first.eq_ignore_ascii_case(coding.as_bytes()))
        && codings.next().is_none()
}

/// Whether a client prefers a value in JSON to its bytes (section 12.5.1). If it likes both as much, JSON must be named.
pub fn wants_json(headers: &HeaderMap) -> bool {
    let of = |range: &str| weight(headers, |given| given == range);
    let any = || of("application/*").or_else(|| of("*/*"));
    let named = weight(headers, |given| given.contains("json"));
    // A value may be text.
    let as_text = of("text/plain").or_else(|| of("text/*"));
    let bytes = of("application/octet-stream").or_else(any).max(as_text).unwrap_or(0);
    match named {
        Some(json) => json > 0 && json >= bytes,
        None => any().is_some_and(|json| json > bytes),
    }
}

/// Whether a client accepts nothing but server-sent events, as an `EventSource` does.
pub(super) fn wants_only_events(headers: &HeaderMap) -> bool {
    accepted(headers).filter(|(_, weight)| *weight > 0).map(|(range, _)| range).eq(["text/event-stream"])
}

fn weight(headers: &HeaderMap, is_meant: impl Fn(&str) -> bool) -> Option<u16> {
    accepted(headers).filter(|(range, _)| is_meant(range)).map(|(_, weight)| weight).max()
}

/// The media ranges in all lines of `Accept`, in lower case, with their weights in thousandths.
fn accepted(headers: &HeaderMap) -> impl Iterator<Item = (String, u16)> {
    let lines = headers.get_all(header::ACCEPT).iter().filter_map(|line| line.to_str().ok());
    lines.flat_map(|line| line.split(',')).filter_map(|entry| {
        let mut parts = entry.split(';').map(str::trim);
        let range = parts.next().filter(|range| !range.is_empty())?.to_ascii_lowercase();
        let weight = parts.find_map(|part| part.strip_prefix(['q', 'Q'])?.strip_prefix('=')?.parse().ok());
        Some((range, weight.map_or(1000, |weight: f32| (weight.clamp(0.0, 1.0) * 1000.0).round() as u16)))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn accept(lines: &str) -> HeaderMap {
        lines.lines().map(|line| (header::ACCEPT, line.try_into().unwrap())).collect()
    }

    #[test]
    fn only_a_body_without_a_coding_is_accepted() {
        let is_accepted = |name: &str, lines: &str| {
            let request = lines.lines().fold(Request::builder(), |request, line| request.header(name, line));
            check_uncoded(&request.body(axum::body::Body::empty()).unwrap()).is_ok()
        };
        for lines in ["", " ", "identity", "Identity,"] {
            assert!(is_accepted("content-encoding", lines), "{lines}");
        }
        for lines in ["gzip", "identity, br", "identity\nzstd", "chunked"] {
            assert!(!is_accepted("content-encoding", lines), "{lines}");
        }
        assert!(is_accepted("transfer-encoding", "Chunked"));
        for lines in ["gzip, chunked", "gzip\nchunked", "chunked, chunked"] {
            assert!(!is_accepted("transfer-encoding", lines), "{lines}");
        }
    }

    #[test]
    fn the_greater_weight_decides_between_json_and_bytes() {
        for json in [
            "application/json",
            "Application/JSON; charset=utf-8",
            "application/json, text/plain, */*",
            "application/xml, application/json;q=0.9",
            "*/*;q=0.1\napplication/json;q=0.2",
            "application/octet-stream;q=0, */*",
        ] {
            assert!(wants_json(&accept(json)), "{json}");
        }
        for bytes in [
            "",
            "*/*",
            "image/png",
            "application/json;q=0",
            "application/json; Q=0.000, */*;q=0",
            "application/json;q=0.5, */*",
            "application/json;q=0.1, application/octet-stream",
            "text/plain, application/json;q=.9",
            "text/html,application/xhtml+xml,application/xml;q=0.9,*/*;q=0.8",
            "text/plain;profile=json",
        ] {
            assert!(!wants_json(&accept(bytes)), "{bytes}");
        }
    }
}
