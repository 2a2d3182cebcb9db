// The structs behind the opaque pointers of RocksDB's C API. They must match the private definitions in RocksDB's db/c.cc.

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
