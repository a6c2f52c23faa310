/*
 * The part of openraft that witness.pml and local_reads.pml share. README.md explains the abstractions.
 *
 * Bounds, set with -D:
 *   MEMBERS   data members, numbered from 0; the witness has the next number
 *   BALLOTS   leader ids (term, node), numbered from 1 in their order; at most 6
 *   WRITES    entries in all, apart from membership entries and each leader's first; at most 2
 *   OLD, NEW  the voters before and after the membership change, as bit sets; equal if there is no change
 *   TWINS     members that never own ballot 2, because a member with a lower number covers them by symmetry
 */
#if BALLOTS > 6 || WRITES > 2 || MEMBERS > 6
#error "the bounds exceed the size of the bit sets"
#endif
#include "switches.pml"

#define BIT(n) (1 << (n))
#define HAS(set, n) (((set) >> (n)) & 1)
#define SUBSET(part, whole) (((part) & ~(whole)) == 0)
#define LOWEST(set) ((set) & (0 - (set)))
#define WITNESS MEMBERS
#define DATA (BIT(MEMBERS) - 1)

/*
 * A log is a bit set of entries, with five bits for each ballot. So a prefix is a subset, and comparing two logs as
 * numbers compares their last log ids. OWN extracts one ballot's entries, and ENTRIES is its inverse.
 */
#define ENTRIES(b, own) ((own) << (5 * ((b) - 1)))
#define OWN(b, entries) (((entries) >> (5 * ((b) - 1))) & 31)
#define BEFORE(b, entries) ((entries) & (ENTRIES(b, 1) - 1))

/* The configurations in effect in a log: 1 is OLD, 2 is NEW, and 3 is both. */
#define CONFIGS(entries) ((entries) & final_entries -> 2 : ((entries) & joint_entries -> 3 : 1))
#define JOINT(entries) (CONFIGS(entries) == 3)
#define VOTERS(entries) ((entries) & final_entries -> NEW : ((entries) & joint_entries -> (OLD | NEW) : OLD))
#define QUORUM(set, entries) SUBSET(CONFIGS(entries), majority_of[set])

#define UNUSED 0
#define CANDIDATE 1
#define DEFEATED 2
#define ELECTED 3

typedef Ballot {
    int entries;                /* the log in the memory of the candidate or leader */
    byte status;
    byte owner;
    byte votes;                 /* the voters that have granted it */
    byte commit;                /* its own entries that the leader has committed */
    byte flushed[MEMBERS + 1]   /* its own entries that each member has flushed under its vote */
};
Ballot ballots[BALLOTS];
#define B(b) ballots[(b) - 1]
#define LEADS(b) (B(b).status == ELECTED && vote[B(b).owner] == (b))

/* The durable state of each member. */
byte vote[MEMBERS];
int disk[MEMBERS];

int joint_entries, final_entries;
int committed;  /* the entries that any member has committed */
byte writes;
byte chosen, choices;  /* zero between steps */

hidden byte majority_of[128];  /* constant after start_cluster */
hidden int i, j, k, set, prefix;
hidden byte entry_lost;

inline size_of(bits, size) {
    size = 0;
    k = bits;
    do
    :: k -> k = k & (k - 1); size++
    :: else -> break
    od;
    skip
}

/* Sets `result` to the members i for which `condition` holds. */
#define MEMBERS_WHERE(result, condition) \
    result = 0; for (i : 0 .. MEMBERS - 1) { result = result | ((condition) -> BIT(i) : 0) }; skip

/* Sets `chosen` to any subset of `choices` that is not empty, if there is one. */
inline choose_subset() {
    chosen = choices;
    do
    :: chosen != LOWEST(choices) -> chosen = (chosen - 1) & choices
    :: break
    od;
    choices = 0
}

/* Member 0 leads, and its first entry is committed on every member. */
inline start_cluster() {
    for (set : 0 .. 127) {
        size_of(set & OLD, i); size_of(OLD, j);
        majority_of[set] = (2 * i > j);
        size_of(set & NEW, i); size_of(NEW, j);
        majority_of[set] = majority_of[set] + 2 * (2 * i > j)
    }
    for (i : 0 .. MEMBERS - 1) { vote[i] = 1; disk[i] = 1; B(1).flushed[i] = 1 }
    B(1).status = ELECTED; B(1).entries = 1; B(1).commit = 1;
    committed = 1
}

/* The candidate starts from its disk. If it was the leader, it has crashed and lost its unflushed entries. */
#define CAN_CAMPAIGN(b, n) (B(b).status == UNUSED && vote[n] < b && HAS(VOTERS(disk[n]), n) \
    && !(b == 2 && HAS(TWINS, n)))
inline campaign(b, n) {
    printf("member %d campaigns with ballot %d\n", n, b);
    vote[n] = b;
    B(b).status = CANDIDATE; B(b).owner = n; B(b).entries = disk[n]; B(b).votes = BIT(n)
}

#define CAN_VOTE(b, n) \
    (B(b).status == CANDIDATE && vote[n] < b && B(b).entries >= disk[n] && HAS(VOTERS(B(b).entries), n))
inline grant_vote(b, n) {
    printf("member %d votes for ballot %d\n", n, b);
    vote[n] = b;
    B(b).votes = B(b).votes | BIT(n)
}

inline count_votes(b) {
    if
    :: B(b).status == CANDIDATE && vote[B(b).owner] != b ->
        B(b).status = DEFEATED; B(b).owner = 0; B(b).entries = 0; B(b).votes = 0
    :: B(b).status == CANDIDATE && vote[B(b).owner] == b && QUORUM(B(b).votes, B(b).entries) ->
        printf("ballot %d is elected\n", b);
        B(b).status = ELECTED; B(b).votes = 0; B(b).entries = B(b).entries | ENTRIES(b, 1)
    :: else
    fi
}

/* Also the leader's own flush, and the late append of a leader that has crashed or stepped down. */
#define CAN_REPLICATE(b, n) (B(b).status == ELECTED && vote[n] <= b && disk[n] != B(b).entries)
inline replicate(b, n) {
    vote[n] = b;
    if
    :: SUBSET(disk[n], B(b).entries) -> disk[n] = disk[n] | LOWEST(B(b).entries & ~disk[n])
    :: else -> disk[n] = disk[n] & B(b).entries
    fi;
    B(b).flushed[n] = OWN(b, disk[n]);
    printf("member %d flushes log %d from ballot %d\n", n, disk[n], b)
}

#define NEXT_ENTRY(b) ENTRIES(b, OWN(b, B(b).entries) + 1)
#define CAN_WRITE(b) (LEADS(b) && writes < WRITES)
inline append_write(b) {
    printf("ballot %d appends write %d\n", b, NEXT_ENTRY(b));
    writes++;
    B(b).entries = B(b).entries | NEXT_ENTRY(b)
}

/* openraft requires that the leader's first entry and the previous membership entry are committed. */
#define CAN_CHANGE(b) (OLD != NEW && LEADS(b) && B(b).commit && CONFIGS(B(b).entries) != 2 \
    && SUBSET(OWN(b, joint_entries), B(b).commit))
inline append_membership(b) {
    printf("ballot %d appends membership %d\n", b, NEXT_ENTRY(b));
    if
    :: JOINT(B(b).entries) -> final_entries = final_entries | NEXT_ENTRY(b)
    :: else -> joint_entries = joint_entries | NEXT_ENTRY(b)
    fi;
    B(b).entries = B(b).entries | NEXT_ENTRY(b)
}

/* Commits the leader's own entries that a quorum has acknowledged. Each model defines ACKNOWLEDGED. */
inline advance_commit(b) {
    do
    :: B(b).commit < OWN(b, B(b).entries) ->
        set = 0;
        for (i : 0 .. WITNESS) { set = set | (ACKNOWLEDGED(b, i) > B(b).commit -> BIT(i) : 0) }
        if
        :: QUORUM(set, B(b).entries) ->
            B(b).commit = 2 * B(b).commit + 1;
            committed = committed | BEFORE(b, B(b).entries) | ENTRIES(b, B(b).commit);
            printf("ballot %d commits with the set %d\n", b, set)
        :: else -> break
        fi
    :: else -> break
    od;
    skip
}

/* Raft's leader completeness: each later leader has the entries that ballot b has committed. */
inline check_later_leaders(b) {
    for (i : b + 1 .. BALLOTS) {
        entry_lost = B(i).status == ELECTED && !SUBSET(B(b).commit, OWN(b, B(i).entries));
        assert(!entry_lost)
    }
    skip
}
