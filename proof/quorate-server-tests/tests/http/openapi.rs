//! The document `src/http/openapi.json`, compared with the server.

use std::collections::BTreeSet;

use super::*;

/// The files with the routes of the server.
const ROUTES: [(&str, &str); 4] = [
    ("", include_str!("../../../../crates/quorate-server/src/http/routes.rs")),
    ("", include_str!("../../../../crates/quorate-service/src/http/routes.rs")),
    ("/v1/admin", include_str!("../../../../crates/quorate-service/src/http/admin.rs")),
    ("", include_str!("../../../../crates/quorate-service/src/http/page.rs")),
];

/// Files that only the page for browsers reads.
const OF_PAGE: [&str; 3] = ["/", "/page.css", "/page.js"];

/// Compares a value with a schema: its type, and the names of all fields.
fn compare(document: &Value, schema: &Value, value: &Value, at: &str) {
    if let Some(name) = schema["$ref"].as_str() {
        let schema = document.pointer(name.trim_start_matches('#')).unwrap_or_else(|| panic!("no {name}"));
        return compare(document, schema, value, at);
    }
    let kind = match value {
        Value::Null => "null",
        Value::Bool(_) => "boolean",
        Value::Number(_) => "integer",
        Value::String(_) => "string",
        Value::Array(_) => "array",
        Value::Object(_) => "object",
    };
    let types = schema["type"].as_array().cloned().unwrap_or_else(|| vec![schema["type"].clone()]);
    assert!(
        types == [Value::Null] || types.contains(&kind.into()),
        "{at} is {value}, and should be {types:?}"
    );
    if let (Some(fields), Some(properties)) = (value.as_object(), schema["properties"].as_object()) {
        for (name, field) in fields {
            let schema = properties.get(name).unwrap_or_else(|| panic!("{at}.{name} is not described"));
            compare(document, schema, field, &format!("{at}.{name}"));
        }
        for name in schema["required"].as_array().into_iter().flatten() {
            assert!(fields.contains_key(name.as_str().unwrap()), "{at} has no {name}");
        }
    }
    for element in value.as_array().into_iter().flatten() {
        compare(document, &schema["items"], element, at);
    }
}

#[tokio::test]
async fn the_description_lists_every_route() {
    let server = Server::founded().await;
    let (status, document) = server.json(Method::GET, "/openapi.json", "").await;
    assert_eq!(status, StatusCode::OK);
    let paths = document["paths"].as_object().unwrap();

    let routes = ROUTES.iter().flat_map(|(prefix, source)| {
        let source = source.split("#[cfg(test)]").next().unwrap();
        let paths = source.split(".route(\"").skip(1).map(|rest| rest.split('"').next().unwrap());
        paths.map(move |path| format!("{prefix}{path}").replace("{*key}", "{key}"))
    });
    let routes: BTreeSet<String> =
        routes.filter(|path| !OF_PAGE.contains(&&**path) && path != "/v1/kv/").collect();
    assert_eq!(routes, paths.keys().cloned().collect());

    for (path, methods) in paths {
        for name in ["get", "put", "post", "delete"] {
            let method: Method = name.to_uppercase().parse().unwrap();
            let response = server.ask(method, &path.replace("{key}", "a"), "").await.status();
            let is_known = response != StatusCode::METHOD_NOT_ALLOWED;
            assert_eq!(is_known, methods.get(name).is_some(), "{name} {path}: {response}");
        }
    }
    server.stop().await;
}

#[tokio::test]
async fn responses_have_the_fields_that_are_described() {
    let server = Server::founded().await;
    let (_, document) = server.json(Method::GET, "/openapi.json", "").await;
    let write = json!({"writes": [{"put": {"key": "b", "value": {"text": "1"}}}, {"delete": {"key": "c"}}]});
    let cas = json!({"key": "b", "expect": "absent", "value": {"text": "2"}});
    for (name, method, path, body) in [
        ("Written", Method::PUT, "/v1/kv/a", "1".to_owned()),
        ("Deleted", Method::DELETE, "/v1/kv/a", String::new()),
        ("Results", Method::POST, "/v1/batch", write.to_string()),
        ("ReadResults", Method::POST, "/v1/read", json!({"keys": ["a", "b"]}).to_string()),
        ("RangePage", Method::GET, "/v1/range?limit=1", String::new()),
        ("ErrorBody", Method::POST, "/v1/cas", cas.to_string()),
        ("StatusReply", Method::GET, "/v1/status?leader", String::new()),
        ("QuorumStatus", Method::GET, "/v1/quorum?explain", String::new()),
        ("SnapshotReply", Method::POST, "/v1/admin/snapshot", String::new()),
        ("Verification", Method::POST, "/v1/admin/verify", "{}".to_owned()),
        ("VerificationPage", Method::POST, "/v1/admin/verify-groups", "{}".to_owned()),
        ("TokenList", Method::POST, "/v1/admin/list-tokens", String::new()),
    ] {
        let (_, value) = server.json(method, path, body).await;
        compare(&document, &document["components"]["schemas"][name], &value, name);
    }
    let (_, granted) = server.post("/v1/leases", json!({"ttl_ms": 3_600_000})).await;
    let lease = format!("/v1/leases/{}", granted["id"]);
    let put = json!({"put": {"key": "d", "value": {"text": "1"}, "lease": granted["id"]}});
    let transaction = json!({"expect": [{"key": "d", "expect": "absent"}], "writes": [put]});
    for (name, value) in [
        ("TransactionRequest", transaction.clone()),
        ("Transacted", server.post("/v1/transaction", transaction).await.1),
        ("LeaseInfo", server.json(Method::GET, &lease, "").await.1),
        ("PrefixDeleted", server.post("/v1/delete-prefix", json!({"prefix": "d"})).await.1),
        ("LeaseGranted", granted),
    ] {
        compare(&document, &document["components"]["schemas"][name], &value, name);
    }
    server.stop().await;
}

/// All objects in a document.
fn objects(value: &Value) -> Vec<&Value> {
    match value {
        Value::Object(fields) => fields.values().flat_map(objects).chain([value]).collect(),
        Value::Array(elements) => elements.iter().flat_map(objects).collect(),
        _ => Vec::new(),
    }
}

#[test]
fn generators_can_make_a_client_of_the_description() {
    let document: Value =
        serde_json::from_str(include_str!("../../../../crates/quorate-server/src/http/openapi.json"))
            .unwrap();
    let resolved = |value: &Value| match value["$ref"].as_str() {
        Some(name) => document.pointer(&name[1..]).unwrap_or_else(|| panic!("no {name}")).clone(),
        None => value.clone(),
    };
    let types = |of: &Value| resolved(of)["content"].as_object().cloned().unwrap_or_default().into_iter();
    for object in objects(&document) {
        // An operation whose body has a range of types is left out.
        assert!(types(object).all(|(name, _)| !name.contains('*')), "{object}");
        // Alternatives without a name get the same one, and are dropped.
        let mut alternatives = object["oneOf"].as_array().into_iter().flatten();
        assert!(alternatives.all(|schema| schema["$ref"].is_string()), "{object}");
        // A pair would also pass for the result of a write, and then matches two alternatives.
        let names = object["oneOf"].to_string();
        assert!(!(names.contains("/Pair") && names.contains("/Written")), "{object}");
        // Integers have 32 bits by default.
        if object["type"] == "integer" || object["type"][0] == "integer" {
            assert!(object["format"] == "int64" || object["maximum"].is_u64(), "{object}");
        }
    }
    // A client asks for JSON if any response lists it, and would return that as the bytes of the value.
    for path in ["/v1/kv/{key}", "/v1/kv"] {
        let responses = document["paths"][path]["get"]["responses"].as_object().unwrap();
        let listed: Vec<String> = responses.values().flat_map(types).map(|(name, _)| name).collect();
        assert_eq!(listed, ["application/octet-stream"], "{path}");
    }
}
