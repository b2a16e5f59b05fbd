//! The error of all operations, with the path of the value.

use std::fmt::{self, Display};

use crate::DEPTH_MAX;

/// Maximum characters of a path in a message.
const PATH_CHARS_MAX: usize = 200;
/// Maximum paths in a message.
const PATHS_MAX: usize = 8;

/// Why a value cannot be written or read. The message has the path of the value, such as `Sell.seats[].price`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Error(Box<(Cause, String)>);

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Cause {
    /// What happens to the value, and at which paths.
    Lost(&'static str, Vec<String>),
    MissingField(&'static str),
    UnknownField(String),
    Other(String),
}

impl Error {
    /// The path of the value, or of the first lost one. It is empty for the outermost value.
    pub fn path(&self) -> &str {
        self.lost().first().unwrap_or(&self.0.1)
    }

    /// All paths that the reader would lose or change, sorted. Empty for other errors.
    pub fn lost(&self) -> &[String] {
        if let Cause::Lost(_, paths) = self.cause() { paths } else { &[] }
    }

    /// Turns lost paths into an error.
    ///
    /// # Errors
    ///
    /// If there is a path.
    pub fn refuse_lost(paths: Vec<String>) -> Result<(), Self> {
        Self::refuse("decoding loses or changes the value", paths)
    }

    /// As [`refuse_lost`](Self::refuse_lost), for a certain kind of loss.
    pub(crate) fn refuse(loss: &'static str, paths: Vec<String>) -> Result<(), Self> {
        if paths.is_empty() { Ok(()) } else { Err(Self::of(Cause::Lost(loss, paths))) }
    }

    #[cold]
    pub(crate) fn new(cause: impl Display) -> Self {
        Self::of(Cause::Other(cause.to_string()))
    }

    pub(crate) fn too_deep() -> Self {
        Self::new(format_args!("it is nested more than {DEPTH_MAX} levels deep"))
    }

    pub(crate) fn ambiguous() -> Self {
        Self::new(
            "it decodes to the same data in other types, as two `untagged` variants of one shape do; use the first of them, or an enum with tags",
        )
    }

    pub(crate) fn cause(&self) -> &Cause {
        &self.0.0
    }

    pub(crate) fn at(mut self, path: &str) -> Self {
        path.trim_start_matches('.').clone_into(&mut self.0.1);
        self
    }

    fn of(cause: Cause) -> Self {
        Self(Box::new((cause, String::new())))
    }
}

impl Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut paths = std::slice::from_ref(&self.0.1);
        match self.cause() {
            Cause::Lost(loss, lost) => {
                paths = lost;
                f.write_str(loss)
            }
            Cause::MissingField(name) => write!(f, "missing field `{name}`"),
            Cause::UnknownField(name) => write!(f, "unknown field `{name}`"),
            Cause::Other(cause) => f.write_str(cause),
        }?;
        for (index, path) in paths.iter().filter(|path| !path.is_empty()).take(PATHS_MAX).enumerate() {
            write!(f, "{} `{path:.PATH_CHARS_MAX$}`", if index == 0 { " at" } else { "," })?;
        }
        if paths.len() > PATHS_MAX { write!(f, " and {} more", paths.len() - PATHS_MAX) } else { Ok(()) }
    }
}

impl std::error::Error for Error {}

impl serde::ser::Error for Error {
    fn custom<T: Display>(cause: T) -> Self {
        Self::new(cause)
    }
}

impl serde::de::Error for Error {
    fn custom<T: Display>(cause: T) -> Self {
        Self::new(cause)
    }

    fn missing_field(name: &'static str) -> Self {
        Self::of(Cause::MissingField(name))
    }

    fn unknown_field(name: &str, _: &[&str]) -> Self {
        Self::of(Cause::UnknownField(name.to_owned()))
    }
}
