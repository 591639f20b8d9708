//! TLS for the CLI's administrative commands. The port's own settings are a [`quorate::tls::Tls`].

pub mod client;
