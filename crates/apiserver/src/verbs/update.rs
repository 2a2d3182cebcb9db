//! Replacing an object, or its status.

use crate::Answer;
use crate::body::{self, Document};
use crate::chain;
use crate::context::Context;
use crate::endpoint::Endpoint;
use crate::options::WriteParameters;
use crate::pipeline::{Target, Write, check_named, check_versioned, not_as_meant, prune, settle};
use crate::respond;
use crate::server::Server;
use crate::stamp;
use http::StatusCode;
use tricorn_meta::Status;
use tricorn_registry::Object;

pub(crate) async fn serve(server: &Server, context: &Context, endpoint: &Endpoint, bytes: &[u8]) -> Answer {
    let parameters = WriteParameters::parse(context)?;
    let Document { mut value, twice } = body::document(context, bytes)?;
    let target = Target::new(endpoint, context);
    check_named(target, &value)?;
    settle(target, &mut value)?;
    prune(context, endpoint, &parameters, &mut value, &twice)?;
    let value = endpoint.to_stored(value);
    let make = |_: &Object| check_versioned(target, &value).map(|()| Some(value.clone()));
    let write = Write::new(context, target, &parameters);
    match server.update_object(write, make).await {
        Ok(object) => respond::object(context, endpoint, StatusCode::OK, &object),
        Err(refusal) if refusal == Status::not_found(&endpoint.stored.group, &endpoint.stored.plural, target.name) => {
            let uid = stamp::text(&value, "uid");
            if !uid.is_empty() {
                // What is gone is not what was meant, either.
                return Err(not_as_meant(target, "UID", uid, ""));
            }
            // A few kinds may be put where nothing is yet.
            if !endpoint.allows_create_on_update() || !target.subresource.is_empty() {
                return Err(refusal);
            }
            chain::authorize_creation(server, context)?;
            match server.create_object(write, stamp::unversioned(value.clone())).await {
                // Somebody else has put it there meanwhile.
                Err(refusal) if refusal.is_already_exists() => {
                    respond::object(context, endpoint, StatusCode::OK, &*server.update_object(write, make).await?)
                }
                created => respond::object(context, endpoint, StatusCode::CREATED, &*created?),
            }
        }
        Err(refusal) => Err(refusal),
    }
}

#[cfg(test)]
mod tests {
    use crate::testing::World;
    use serde_json::json;

    #[tokio::test]
    async fn of_those_who_put_what_is_not_there_one_makes_it_and_the_others_change_it() {
        let world = World::start().await;
        let object = json!({"metadata": {"name": "a"}});
        let puts = (0..4).map(|_| world.put("/api/v1/namespaces/default/endpoints/a", &object));
        let mut codes: Vec<u16> = futures::future::join_all(puts).await.into_iter().map(|(code, _)| code).collect();
        codes.sort_unstable();
        assert_eq!(codes, [200, 200, 200, 201]);
        world.stop().await;
    }
}
