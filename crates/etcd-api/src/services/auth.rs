//! The Auth service: users, roles and authentication.

use tonic::{Request, Response, Status};
use tricorn_proto::etcdserverpb::auth_server::Auth;
use tricorn_proto::etcdserverpb::*;

use super::context::{ServiceContext, respond};

/// Implements the service. The listed methods forward their request to the store's method of the same name.
macro_rules! impl_auth_service {
    ($($method:ident($request:ident) -> $response:ident;)*) => {
        #[tonic::async_trait]
        impl Auth for ServiceContext {
            $(async fn $method(&self, request: Request<$request>) -> Result<Response<$response>, Status> {
                let store = self.admit(&request)?;
                respond(store.$method(request.into_inner()).await)
            })*

            async fn authenticate(&self, request: Request<AuthenticateRequest>) -> Result<Response<AuthenticateResponse>, Status> {
                // This call establishes the identity, so a stale token sent with the password is ignored.
                self.check_available(&request)?;
                self.tokens.authenticate(&self.store, request.into_inner()).await.map(Response::new)
            }

            async fn auth_status(&self, request: Request<AuthStatusRequest>) -> Result<Response<AuthStatusResponse>, Status> {
                respond(self.admit(&request)?.auth_status().await)
            }

            async fn user_list(&self, request: Request<AuthUserListRequest>) -> Result<Response<AuthUserListResponse>, Status> {
                let store = self.admit(&request)?;
                self.response_budgets.keys.read_one(|| store.user_list()).await
            }

            async fn role_list(&self, request: Request<AuthRoleListRequest>) -> Result<Response<AuthRoleListResponse>, Status> {
                let store = self.admit(&request)?;
                self.response_budgets.keys.read_one(|| store.role_list()).await
            }

            async fn user_get(&self, request: Request<AuthUserGetRequest>) -> Result<Response<AuthUserGetResponse>, Status> {
                let store = self.admit(&request)?;
                self.response_budgets.keys.read_one(|| store.user_get(request.get_ref().clone())).await
            }

            async fn role_get(&self, request: Request<AuthRoleGetRequest>) -> Result<Response<AuthRoleGetResponse>, Status> {
                let store = self.admit(&request)?;
                self.response_budgets.keys.read_one(|| store.role_get(request.get_ref().clone())).await
            }
        }
    };
}

impl_auth_service! {
    auth_enable(AuthEnableRequest) -> AuthEnableResponse;
    auth_disable(AuthDisableRequest) -> AuthDisableResponse;
    user_add(AuthUserAddRequest) -> AuthUserAddResponse;
    user_delete(AuthUserDeleteRequest) -> AuthUserDeleteResponse;
    user_change_password(AuthUserChangePasswordRequest) -> AuthUserChangePasswordResponse;
    user_grant_role(AuthUserGrantRoleRequest) -> AuthUserGrantRoleResponse;
    user_revoke_role(AuthUserRevokeRoleRequest) -> AuthUserRevokeRoleResponse;
    role_add(AuthRoleAddRequest) -> AuthRoleAddResponse;
    role_delete(AuthRoleDeleteRequest) -> AuthRoleDeleteResponse;
    role_grant_permission(AuthRoleGrantPermissionRequest) -> AuthRoleGrantPermissionResponse;
    role_revoke_permission(AuthRoleRevokePermissionRequest) -> AuthRoleRevokePermissionResponse;
}
