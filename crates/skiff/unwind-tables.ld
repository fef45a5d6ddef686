/* lld orders these sections by their first input. `cargo xtask pack-tables` needs all tables together, at the end of their segment. */
SECTIONS {
  .gcc_except_table : { *(.gcc_except_table .gcc_except_table.*) }
} INSERT AFTER .eh_frame;
