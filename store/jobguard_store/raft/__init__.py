"""Raft as a plain object: it takes messages, ticks and proposals, and returns the node's next work.

Nothing in this package reads a clock, opens a file, awaits, or draws its own randomness. So a test can replay
any run from a seed.

The next work comes as a `Ready`. The node carries it out in the order that `Ready` describes. The
node must also do the following.

**Log.** The log begins after an entry called its base. `compact(index)` forgets the entries up to `index`,
and returns the new base. Before that call, the node's *file* must hold the state after entry `index`. After
the call, store the new base, and delete the forgotten entries from the file, too. After a restart, pass the
base to `RaftLog`. Always keep some of the newest entries, because a slow peer that needs a forgotten one must
get a whole snapshot.

**Sending a snapshot.** Each of `Ready.offers` asks the node to send a snapshot to one peer. Copy the state in
one read transaction, as of the offered entry or a later one. Write into the offer which entry the copy ends
with, and the members at that entry. Send both on a connection of their own. Then call `snapshot_sent` or
`snapshot_failed`, once per offer.

**Receiving a snapshot.** Store and check the snapshot, and only then pass its offer to `step()`. If Raft
needs the snapshot, the next `Ready` names it in `Ready.snapshot`. Otherwise, delete it. The snapshot replaces
the node's file, log and state machine, before the node handles `entries` and `committed` of the same `Ready`.
The new file keeps the node's own term, vote and identity. Once it is durable, call
`persisted(snapshot.last)`, before the calls for later entries.

**Members.** `change_membership()` appends a configuration, which lists the members and takes effect at once.
So after each `Ready`, connect to the members of `Raft.configuration`, and accept their connections. The
change is final once its CONFIG entry is in `committed`, where `Configuration.decode(entry.data)` reads it. A
node that finds its own id in `removed` stops, and no member accepts its connections again. A node that joins
starts without a configuration, and the leader sends it one. An id is never used twice.

**Levels.** The level of a log entry says how new a build must be to read it. `configuration.level` is the
highest level that the cluster may use. A node that cannot read this level stops, before it persists or sends
anything more. Before a node proposes an entry of a new level, it must have *applied* a configuration of that
level. That configuration is then committed, so every later leader has it in its log, before the new entry.

**Transfer.** Before a leader stops, call `transfer(successor)`, so that another voter leads. While
`accepts_proposals` is false, propose nothing. Keep new requests, and forward them to the next leader.
"""
