//! The encodings and texts of values, to compare two libraries.

use std::fmt::Display;

use serde::Serialize;

use crate::settings::Format;

#[derive(Default)]
pub(crate) struct Samples(Vec<String>);

impl Samples {
    pub(crate) fn bytes(&mut self, value: impl Serialize) {
        let json = String::from_utf8(Format::Json.encode(&value)).expect("JSON is text");
        self.0.push(format!("{json} {:?}", Format::Postcard.encode(&value)));
    }

    pub(crate) fn shown(&mut self, value: impl Serialize + Display) {
        self.text(&value);
        self.bytes(value);
    }

    pub(crate) fn text(&mut self, value: impl Display) {
        self.0.push(value.to_string());
    }

    pub(crate) fn assert_same_as(&self, openraft: &Self) {
        let differences = openraft.0.iter().zip(&self.0).filter(|(theirs, ours)| theirs != ours);
        let text: String =
            differences.map(|(theirs, ours)| format!("\nopenraft: {theirs}\nQuorate:  {ours}\n")).collect();
        assert!(text.is_empty(), "{text}");
        assert_eq!(openraft.0.len(), self.0.len());
    }
}
