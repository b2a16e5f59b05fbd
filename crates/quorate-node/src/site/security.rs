//! Security of the connections between members: TLS, or plain TCP.

use std::io;
use std::sync::Arc;

use futures_util::stream::BoxStream;
use quorate_grpc::{Connector, Incoming};

use crate::site::{Listener, Site};
use crate::types::builder::Builder;
use crate::types::error::StartError;
use crate::types::metrics::CertificateStatus;
#[cfg(feature = "tls")]
use crate::{
    tls::{Expiry, PeerConnector, PeerTls, ServerTls},
    types::metrics::CertificateUsage,
};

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
    fn tls(&self) -> Option<&PeerTls> {
        match self {
            Self::Plain => None,
            Self::Tls(tls) => Some(tls),
        }
    }

    pub(crate) fn connector(&self) -> Arc<dyn Connector> {
        match self {
            Self::Plain => Site::default().connector(),
            #[cfg(feature = "tls")]
            Self::Tls(tls) => Arc::new(PeerConnector(tls.clone(), Site::default().connector())),
        }
    }

    pub(crate) fn incoming(&self, listener: Listener) -> BoxStream<'static, io::Result<Incoming>> {
        match self {
            Self::Plain => listener.incoming,
            #[cfg(feature = "tls")]
            Self::Tls(tls) => Box::pin(tls.clone().secure(listener.incoming)),
        }
    }

    /// Whether the certificate of this node has expired, so that the other members refuse new connections.
    pub(crate) fn has_expired(&self) -> bool {
        match self {
            Self::Plain => false,
            #[cfg(feature = "tls")]
            Self::Tls(tls) => tls.expiry().is_some_and(Expiry::is_over),
        }
    }

    /// The certificates of a node with these options.
    pub(crate) fn certificates(&self, options: &Builder) -> Vec<CertificateStatus> {
        #[cfg(feature = "tls")]
        {
            let status = |usage, expiry: Option<Expiry>| {
                expiry.map(|expiry| CertificateStatus { usage, days_left: expiry.days_left() })
            };
            let members = status(CertificateUsage::Members, self.tls().and_then(PeerTls::expiry));
            let clients = options.client_tls.as_ref().and_then(ServerTls::expiry);
            members.into_iter().chain(status(CertificateUsage::Clients, clients)).collect()
        }
        #[cfg(not(feature = "tls"))]
        {
            let _ = options;
            Vec::new()
        }
    }

    /// What the operator should know about these certificates.
    pub(crate) fn alarms(&self, options: &Builder) -> Vec<String> {
        #[cfg(feature = "tls")]
        {
            let of_clients = options.client_tls.as_ref().and_then(ServerTls::alarm);
            self.tls().into_iter().flat_map(PeerTls::alarms).chain(of_clients).collect()
        }
        #[cfg(not(feature = "tls"))]
        {
            let _ = options;
            Vec::new()
        }
    }
}
