-- Number a row by its table, page and line. A page of 8 kB has at most 291 lines.
((array_position({leaves}::oid[], tableoid)::bigint << 44)
    + (ctid::text::point)[0]::bigint * (current_setting('block_size')::integer / 16) + (ctid::text::point)[1]::bigint)
