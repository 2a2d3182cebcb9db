//! Request errors. The texts are etcd's, because its clients match on them.

use thiserror::Error;

/// The result of reading or changing the tables.
pub type Result<T, E = Error> = std::result::Result<T, E>;

/// The gRPC status code that etcd clients expect with an error text.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Code {
    /// The request itself is wrong.
    InvalidArgument,
    /// A revision or TTL is out of range.
    OutOfRange,
    /// The object does not exist.
    NotFound,
    /// The state does not allow it.
    FailedPrecondition,
    /// The database is full.
    ResourceExhausted,
    /// The user lacks permission.
    PermissionDenied,
    /// The caller is not authenticated.
    Unauthenticated,
    /// etcd has no code for it.
    Unknown,
    /// The member has an internal fault.
    Internal,
    /// Data is corrupt.
    DataLoss,
}

/// Why a command or a read was refused. The texts are etcd's.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum Error {
    /// A key is missing in the request.
    #[error("etcdserver: key is not provided")]
    EmptyKey,
    /// `ignore_value` or `ignore_lease` on a key that is not there, or an empty operation in a transaction.
    #[error("etcdserver: key not found")]
    KeyNotFound,
    /// A value was given together with `ignore_value`.
    #[error("etcdserver: value is provided")]
    ValueProvided,
    /// A lease was given together with `ignore_lease`.
    #[error("etcdserver: lease is provided")]
    LeaseProvided,
    /// A transaction longer than the limit.
    #[error("etcdserver: too many operations in txn request")]
    TooManyOps,
    /// One transaction changes a key twice.
    #[error("etcdserver: duplicate key given in txn request")]
    DuplicateKey,
    /// A sort order or target that does not exist.
    #[error("etcdserver: invalid sort option")]
    InvalidSortOption,
    /// A revision older than the last compaction.
    #[error("etcdserver: mvcc: required revision has been compacted")]
    Compacted,
    /// A revision that has not happened yet.
    #[error("etcdserver: mvcc: required revision is a future revision")]
    FutureRevision,
    /// No such lease.
    #[error("etcdserver: requested lease not found")]
    LeaseNotFound,
    /// The id of the lease is taken.
    #[error("etcdserver: lease already exists")]
    LeaseExists,
    /// The TTL exceeds the maximum.
    #[error("etcdserver: too large lease TTL")]
    LeaseTtlTooLarge,
    /// The request exceeds the size limit.
    #[error("etcdserver: request is too large")]
    RequestTooLarge,
    /// The response exceeds the gRPC message limit, or the lower limit for writes.
    #[error("grpc: trying to send message larger than max ({bytes} vs. {max})")]
    ResponseTooLarge {
        /// The size reached so far.
        bytes: usize,
        /// The limit in bytes.
        max: usize,
    },
    /// The quota is used up.
    #[error("etcdserver: mvcc: database space exceeded")]
    NoSpace,
    /// Members hold different data.
    #[error("etcdserver: corrupt cluster")]
    Corrupt,
    /// Authentication cannot be switched on without a user `root`.
    #[error("etcdserver: root user does not exist")]
    RootUserNotFound,
    /// Authentication cannot be switched on while `root` lacks the role `root`.
    #[error("etcdserver: root user does not have root role")]
    RootRoleNotGranted,
    /// The name is taken.
    #[error("etcdserver: user name already exists")]
    UserExists,
    /// The name is empty, or the client is not authenticated.
    #[error("etcdserver: user name is empty")]
    UserEmpty,
    /// No such user.
    #[error("etcdserver: user name not found")]
    UserNotFound,
    /// The name is taken.
    #[error("etcdserver: role name already exists")]
    RoleExists,
    /// A name is missing.
    #[error("etcdserver: role name is empty")]
    RoleEmpty,
    /// No such role.
    #[error("etcdserver: role name not found")]
    RoleNotFound,
    /// Wrong name or wrong password.
    #[error("etcdserver: authentication failed, invalid user ID or password")]
    AuthFailed,
    /// The user was created without a password.
    #[error("auth: authentication failed, password was given for no password user")]
    NoPasswordUser,
    /// The password is longer than bcrypt supports.
    #[error("bcrypt: password length exceeds 72 bytes")]
    PasswordTooLong,
    /// A grant request has no permission in it.
    #[error("etcdserver: permission not given")]
    PermissionNotGiven,
    /// The user's roles do not allow it.
    #[error("etcdserver: permission denied")]
    PermissionDenied,
    /// The user does not have the role.
    #[error("etcdserver: role is not granted to the user")]
    RoleNotGranted,
    /// The role does not have the permission.
    #[error("etcdserver: permission is not granted to the role")]
    PermissionNotGranted,
    /// Logging in requires authentication to be enabled.
    #[error("etcdserver: authentication is not enabled")]
    AuthNotEnabled,
    /// The token is unknown or has expired.
    #[error("etcdserver: invalid auth token")]
    InvalidAuthToken,
    /// The change would lock out `root`, or the permission covers no key.
    #[error("etcdserver: invalid auth management")]
    InvalidAuthManagement,
    /// Users or roles have changed since the caller was authenticated.
    #[error("etcdserver: revision of auth store is old")]
    AuthOldRevision,
    /// The command was meant for another leader's term than the one it was appended in.
    #[error("etcdserver: leader changed: the command was fenced to term {fence} and reached the log in term {term}")]
    Fenced {
        /// The term the proposer held.
        fence: u64,
        /// The term of the entry.
        term: u64,
    },
    /// The client has gone, or the memory budget for its response is exhausted.
    #[error("context canceled")]
    Canceled,
    /// A command from a later version. The member must stop instead of skipping it, because other members have applied it.
    #[error("etcdserver: the command has no operation that this version supports")]
    UnknownCommand,
    /// The stored rows are corrupt or missing.
    #[error("etcdserver: state: {0}")]
    State(String),
    /// The rows could not be read this time, but may be intact.
    #[error("etcdserver: state: {0}")]
    Unreadable(String),
}

impl From<Error> for std::io::Error {
    /// For the store, which treats these as disk errors. [`Error::State`] becomes [`InvalidData`](std::io::ErrorKind::InvalidData).
    fn from(error: Error) -> Self {
        if matches!(error, Error::State(_)) { Self::new(std::io::ErrorKind::InvalidData, error) } else { Self::other(error) }
    }
}

impl Error {
    /// Whether this is a fault of this member and not a deterministic result, so that other members may not have hit it.
    #[must_use]
    pub fn is_local(&self) -> bool {
        matches!(self, Self::State(_) | Self::Unreadable(_) | Self::UnknownCommand)
    }

    /// The status code that goes with the text.
    #[must_use]
    pub fn code(&self) -> Code {
        match self {
            Self::EmptyKey
            | Self::KeyNotFound
            | Self::ValueProvided
            | Self::LeaseProvided
            | Self::TooManyOps
            | Self::DuplicateKey
            | Self::InvalidSortOption
            | Self::RequestTooLarge
            | Self::UserEmpty
            | Self::RoleEmpty
            | Self::AuthFailed
            | Self::PermissionNotGiven
            | Self::InvalidAuthManagement
            | Self::AuthOldRevision => Code::InvalidArgument,
            Self::Compacted | Self::FutureRevision | Self::LeaseTtlTooLarge => Code::OutOfRange,
            Self::LeaseNotFound => Code::NotFound,
            Self::LeaseExists
            | Self::RootUserNotFound
            | Self::RootRoleNotGranted
            | Self::UserExists
            | Self::UserNotFound
            | Self::RoleExists
            | Self::RoleNotFound
            | Self::RoleNotGranted
            | Self::PermissionNotGranted
            | Self::AuthNotEnabled
            | Self::Fenced { .. } => Code::FailedPrecondition,
            Self::NoSpace | Self::ResponseTooLarge { .. } => Code::ResourceExhausted,
            Self::PermissionDenied => Code::PermissionDenied,
            Self::InvalidAuthToken => Code::Unauthenticated,
            Self::NoPasswordUser | Self::PasswordTooLong | Self::Canceled => Code::Unknown,
            Self::State(_) | Self::Unreadable(_) | Self::UnknownCommand => Code::Internal,
            Self::Corrupt => Code::DataLoss,
        }
    }
}
