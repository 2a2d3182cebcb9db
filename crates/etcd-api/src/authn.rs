//! Authentication tokens: etcd's simple tokens and JWTs. Passwords and permissions are checked by the store.

mod es512;
mod jwt;
mod tokens;

pub use jwt::SignedTokens;
pub use tokens::TokenMode;
