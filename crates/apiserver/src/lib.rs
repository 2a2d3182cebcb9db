//! The Kubernetes API server: the HTTP filter chain, the REST verbs, watches, discovery, OpenAPI and streams to kubelets.
//!
//! It turns HTTP requests into reads and writes of the registry. It must not depend on how the store replicates, on key layout, on
//! controllers or on container runtimes. Kinds are data: their behaviour comes from their schemas.
//!
//! A module imports only modules that stand above it in this list:
//!
//! | module | contents |
//! |---|---|
//! | `blocking`, `object_meta`, `tasks` | small helpers |
//! | `http` | connections, URL parsing, bodies and WebSockets |
//! | `audit`, `context` | audit events, and the per-request state that carries them |
//! | `handlers`, `storage` | a `ResourceHandler` for each served resource version, and where its objects are stored |
//! | `codec` | content negotiation, and JSON, YAML, protobuf and CBOR |
//! | `auth`, `allocator`, `egress` | authentication and authorization; cluster IPs and node ports; connections to kubelets and pods |
//! | `admission` | admission webhooks and policies |
//! | `rest` | the generic verbs, admission and the write pipeline |
//! | `resources` | subresources, and resources that are not stored |
//! | `apiextensions`, `aggregator`, `discovery` | CustomResourceDefinitions; APIServices; discovery and OpenAPI |
//! | `flowcontrol`, `bootstrap` | API Priority and Fairness; the objects that every cluster has |
//! | `metrics`, `filters` | request metrics, and the remaining stages of the filter chain |
//! | `server` | wiring, the filter chain, routing and health endpoints: the only module that sees all components |

mod admission;
mod aggregator;
mod allocator;
mod apiextensions;
mod audit;
mod auth;
mod blocking;
mod bootstrap;
mod codec;
mod context;
mod discovery;
mod egress;
mod filters;
mod flowcontrol;
mod handlers;
mod http;
mod metrics;
mod object_meta;
mod resources;
mod rest;
mod server;
mod storage;
mod tasks;
#[cfg(test)]
mod testing;

pub use admission::AdmissionManifests;
pub use audit::{Audit, AuditLog, AuditMode, AuditWebhook, RotatedFile, Rotation};
pub use auth::RevokedCertificates;
pub use auth::{Authentication, AuthenticationOptions, AuthorizationOptions, Authorizers, OidcOptions, TokenAuthenticator, UNJOINED_EXTRA};
pub use codec::decode::read_object;
pub use discovery::version::KUBERNETES_VERSION;
pub use filters::cors::AllowedOrigin;
pub use handlers::RuntimeConfig;
pub use metrics::MetricsSource;
pub use server::{ApiServer, ApiServerConfig, ExtensionAuthorities, FrontProxy, Listening, LocalService, TokenOptions};
pub use tricorn_admission::PluginSelection;
