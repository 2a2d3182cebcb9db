//! Content negotiation: Table, metadata, YAML, protobuf and CBOR.

use serde_json::Value;

use super::ResourceTest;
use crate::conformance::api::{CBOR, METADATA, METADATA_LIST, PROTOBUF, TABLE, YAML};

/// Retries, because controllers may write between two of our requests.
const ATTEMPTS: usize = 5;

pub async fn run(test: &ResourceTest<'_>) {
    tables(test).await;
    metadata(test).await;
    encodings(test).await;
    let rejected = test.api.get_as(&test.one(1), "text/html").await;
    test.case.code("an unsupported Accept header", &rejected, 406);
    let yaml = test.api.get_as(&test.one(1), YAML).await;
    let text = String::from_utf8_lossy(&yaml.bytes).into_owned();
    test.case.check("YAML", yaml.code == 200 && text.contains(&format!("kind: {}", test.kind.kind)), text);
}

async fn tables(test: &ResourceTest<'_>) {
    let (api, case) = (test.api, test.case);
    let list = api.get_as(&format!("{}?labelSelector=walk%3Dconformance", test.all()), TABLE).await;
    let one = api.get_as(&test.one(1), TABLE).await;
    for (table, rows) in [(&list, 3), (&one, 1)] {
        case.equal("the Table's kind", (table.text("/kind"), table.text("/apiVersion")), ("Table", "meta.k8s.io/v1"));
        case.equal("its rows", table.body["rows"].as_array().map(Vec::len), Some(rows));
        let columns = table.body["columnDefinitions"].as_array().cloned().unwrap_or_default();
        case.check("it has columns", !columns.is_empty(), &table.body);
        for column in &columns {
            let has = |field: &str| column[field].as_str().is_some_and(|text| !text.is_empty());
            case.check("a column has name, type and description", has("name") && has("type") && has("description"), column);
            case.check("a column has a format and a priority", column["format"].is_string() && column["priority"].is_i64(), column);
        }
        for row in table.body["rows"].as_array().into_iter().flatten() {
            case.equal("a row's cells", row["cells"].as_array().map(Vec::len), Some(columns.len()));
            case.equal("a row's object", row["object"]["kind"].as_str(), Some("PartialObjectMetadata"));
        }
    }
}

async fn metadata(test: &ResourceTest<'_>) {
    let (api, case) = (test.api, test.case);
    let one = api.get_as(&test.one(1), METADATA).await;
    case.equal("its metadata alone", (one.text("/kind"), one.text("/metadata/name")), ("PartialObjectMetadata", &*test.name(1)));
    case.equal("nothing but metadata", one.body.as_object().map(serde_json::Map::len), Some(3));
    let list = api.get_as(&format!("{}?labelSelector=walk%3Dconformance", test.all()), METADATA_LIST).await;
    case.equal("a list of metadata", (list.text("/kind"), list.names().len()), ("PartialObjectMetadataList", 3));
}

/// An object read in another encoding and written back in it must be unchanged.
async fn encodings(test: &ResourceTest<'_>) {
    let (api, case, one) = (test.api, test.case, test.one(1));
    for media in [PROTOBUF, CBOR] {
        if media == PROTOBUF && test.kind.is_custom() {
            case.code("a custom kind in protobuf", &api.get_as(&one, PROTOBUF).await, 406);
            continue;
        }
        let mut mismatch = None;
        for _ in 0..ATTEMPTS {
            let read = api.get_as(&one, media).await;
            if !case.code(&format!("it is read as {media}"), &read, 200) {
                return;
            }
            let magic: &[u8] = if media == PROTOBUF { b"k8s\0" } else { &[0xd9, 0xd9, 0xf7] };
            case.check(
                &format!("{media} starts with its magic bytes"),
                read.bytes.starts_with(magic),
                &read.bytes[..read.bytes.len().min(8)],
            );
            let before = api.get(&one).await.body;
            let send_mutations = api.send("PUT", &one, &[("content-type", media), ("accept", "application/json")], read.bytes).await;
            let same = send_mutations.code == 200 && send_mutations.body == before;
            mismatch = (!same).then(|| difference(&before, &send_mutations.body));
            if same {
                break;
            }
        }
        if let Some(mismatch) = mismatch {
            case.fail(format!("{media}: the round trip changed the object: {mismatch}"));
        }
        let list = api.get_as(&format!("{}?labelSelector=walk%3Dconformance", test.all()), media).await;
        case.code(&format!("a list as {media}"), &list, 200);
    }
}

fn difference(before: &Value, after: &Value) -> String {
    for (key, value) in before.as_object().into_iter().flatten() {
        if after.get(key) != Some(value) {
            return format!("{key}: {value} became {:?}", after.get(key));
        }
    }
    format!("{after}")
}
