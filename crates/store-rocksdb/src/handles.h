// What RocksDB's db/c.cc means by the names that its C interface, and so Rust, has pointers to.

#pragma once

#include <rocksdb/c.h>
#include <rocksdb/db.h>
#include <rocksdb/options.h>

struct rocksdb_t {
  rocksdb::DB* rep;
};

struct rocksdb_options_t {
  rocksdb::Options rep;
};
