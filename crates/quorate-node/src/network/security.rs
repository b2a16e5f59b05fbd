//! Security of the connections between members: TLS, or plain TCP.

use std::io;
use std::sync::Arc;

use futures_util::stream::BoxStream;
use quorate_grpc::{Connector, Incoming};

use crate::api::builder::Builder;
use crate::api::error::StartError;
#[cfg(feature = "tls")]
use crate::tls::{PeerConnector, PeerTls};
use quorate_host::{Host, Listener};

/// Security of the connections between members.
#[derive(Clone)]
pub(crate) enum Security {
    /// None: everyone who can connect can read and change the data.
    Plain,
    /// Both ends prove which node they are.
    #[cfg(feature = "tls")]
    Tls(Arc<PeerTls>),
}

impl Security {
    /// Reads the files that the options name.
    pub(crate) fn open(options: &Builder) -> Result<Self, StartError> {
        #[cfg(feature = "tls")]
        if let Some(files) = &options.tls {
            return Ok(Self::Tls(PeerTls::open(options.id, files)?));
        }
        let _ = options;
        Ok(Self::Plain)
    }

    #[cfg(feature = "tls")]
    pub(super) fn tls(&self) -> Option<&Arc<PeerTls>> {
        match self {
            Self::Plain => None,
            Self::Tls(tls) => Some(tls),
        }
    }

    pub(crate) fn connector(&self) -> Arc<dyn Connector> {
        match self {
            Self::Plain => Host::default().connector(),
            #[cfg(feature = "tls")]
            Self::Tls(tls) => Arc::new(PeerConnector(tls.clone(), Host::default().connector())),
        }
    }

    pub(crate) fn incoming(&self, listener: Listener) -> BoxStream<'static, io::Result<Incoming>> {
        match self {
            Self::Plain => listener.incoming,
            #[cfg(feature = "tls")]
            Self::Tls(tls) => Box::pin(tls.clone().secure(listener.incoming)),
        }
    }
}
