/*
 * The grants of local reads. L1 to L8 are the rules in README.md.
 *
 * Bounds, in addition to those of raft.pml:
 *   READERS   the members of which any one is the reader, as a bit set
 *   EARLY     1 adds early commit
 *   TRANSFER  1 adds leadership transfer
 *   REVOKE    1 adds revocation; otherwise grants only expire
 *
 * If the witness is a voter, it stays engaged with R = {0}.
 */
#define ACKNOWLEDGED(b, n) (n == B(b).owner -> B(b).flushed[n] : adapters[(b) - 1].passed[n])
#include "raft.pml"

/* Mutants. */
mtype = {
    grants_before_own_commit, sole_voter_grants, removed_leader_grants, grants_in_joint_membership,
    checks_before_recording, index_before_recording, grants_commit_index, grants_flushed_index, grant_outlasts_lease,
    withholds_last_ack_only, witness_ack_not_withheld, drops_slow_reader, leader_resumes_after_restart,
    early_commit_ignores_readers, readers_named_before_append, early_commit_without_notice,
    forgets_grants_at_step_down, ignores_grant_index, ignores_received_entries, checks_another_grant,
    transfers_during_grant, changes_during_grant, accepts_grant_after_revocation, late_revocation_response
};
/* Goals. */
mtype = {
    local_read, read_of_early_commit, read_after_failover, read_after_transfer, read_after_change,
    ack_withheld, commit_after_expiry, revocation
};

/* The memory of each leader. */
typedef Adapter {
    byte passed[MEMBERS + 1];  /* the acknowledgements that openraft has received */
    byte read_floor;           /* its own entries that have a flush notice */
    bool transferring;
    bool by_transfer           /* its election ignores promises */
};
Adapter adapters[BALLOTS];
#define A(b) adapters[(b) - 1]

/* One grant at a time is tracked. */
#define CHECKED 1  /* only in mutants */
#define RECORDED 2
#define SENT 3
#define HELD 4
#define DISCARDED 5
byte reader, phase, grantor, grant_index;
byte promisers;    /* the quorum whose promises last as long as the grant */
bool is_recorded;  /* the leader counts the grant as live */
#define LIVE(b) (is_recorded && grantor == b)

/* The ballot to which a response to a revocation is in flight, and whether it has made a grant since. */
byte revoked_by;
bool granted_since;

/* One flush notice at a time is tracked. */
byte notice_ballot, notice_entries;
bool notice_names_reader;

/* Only mutants and goals use these. */
byte expired_index;
bool stale_read_waits, expired_while_withholding;

hidden int b_, read_index, needed;
hidden byte stale_read;

#define FLUSHED(b, n) (n == WITNESS -> (B(b).owner == 0 -> B(b).flushed[0] : 0) : B(b).flushed[n])
#define WITH_WITNESS(members) (members | (HAS(members, 0) -> BIT(WITNESS) : 0))
#define NEXT_ACK(b, n) (2 * (A(b).passed[n] | B(b).commit) + 1)
#define WITHHELD(b, n) (LIVE(b) && NEXT_ACK(b, n) > B(b).flushed[reader])
#define IS_WITHHOLDING (FLUSHED(1, 1) >= NEXT_ACK(1, 1) && WITHHELD(1, 1))

/* L1 */
#define CAN_GRANT(b) (LEADS(b) && B(b).owner != reader && !A(b).transferring \
    && (B(b).commit || MUTATED(grants_before_own_commit)) \
    && (!JOINT(B(b).entries) || MUTATED(grants_in_joint_membership)) \
    && (HAS(VOTERS(B(b).entries), B(b).owner) || MUTATED(removed_leader_grants)) \
    && (VOTERS(B(b).entries) != BIT(B(b).owner) || MUTATED(sole_voter_grants)))

inline begin_grant(b) {
    if
    :: QUORUM(WITH_WITNESS(chosen), B(b).entries) ->
        printf("ballot %d begins a grant to member %d, with promises from the set %d\n", b, reader, chosen);
        grantor = b;
        promisers = (MUTATED(grant_outlasts_lease) -> 0 : chosen);
        granted_since = (revoked_by != 0);
        is_recorded = !MUTATED(checks_before_recording) && !MUTATED(index_before_recording);
        phase = (is_recorded -> RECORDED : CHECKED);
        prefix = (MUTATED(index_before_recording) -> B(b).entries : 0);
        size_of(prefix, grant_index)
    :: else
    fi;
    chosen = 0
}

/* L2 */
inline send_grant(b) {
    if
    :: MUTATED(index_before_recording)
    :: MUTATED(grants_commit_index) -> size_of(BEFORE(b, B(b).entries) | ENTRIES(b, B(b).commit), grant_index)
    :: MUTATED(grants_flushed_index) -> size_of(disk[B(b).owner], grant_index)
    :: else -> size_of(B(b).entries, grant_index)
    fi;
    printf("ballot %d sends the grant with index %d\n", b, grant_index);
    phase = SENT
}

inline end_grant() {
    phase = 0; grantor = 0; grant_index = 0; promisers = 0; is_recorded = false
}

/* L5, and ADR 22: follower n commits each entry for which it can have received enough notices. */
inline commit_early(b, n) {
    prefix = notice_entries & B(b).flushed[n];
    prefix = prefix & (notice_names_reader && !MUTATED(early_commit_ignores_readers) -> B(b).flushed[reader] : 31);
    do
    :: prefix ->
        MEMBERS_WHERE(set, B(b).flushed[i] >= prefix);
        if
        :: QUORUM(set, disk[n]) && SUBSET(OWN(b, disk[n] & final_entries), prefix / 2) ->
            committed = committed | BEFORE(b, B(b).entries) | ENTRIES(b, prefix);
            A(b).read_floor = A(b).read_floor | (MUTATED(early_commit_without_notice) -> 0 : prefix);
            printf("member %d commits early\n", n);
            break
        :: else -> prefix = prefix / 2
        fi
    :: else -> break
    od;
    skip
}

/* L6: a read that begins now, and is served with the valid grant, sees every entry that any member has committed. */
inline check_local_read() {
    size_of(committed, needed);
    prefix = (B(vote[reader]).owner == reader && LEADS(vote[reader]) -> B(vote[reader]).entries : disk[reader]);
    prefix = (MUTATED(ignores_received_entries) -> 0 : prefix);
    size_of(prefix, read_index);
    stale_read_waits = stale_read_waits || (expired_index && expired_index < needed && read_index < needed);
    read_index = (grant_index > read_index && !MUTATED(ignores_grant_index) -> grant_index : read_index);
    stale_read = phase == HELD && (read_index < needed || stale_read_waits);
    assert(!stale_read)
}

/* Ends each step: the leaders act on the responses, and the properties are checked. */
inline settle() {
    for (b_ : 1 .. BALLOTS) {
        count_votes(b_);
        if
        :: LEADS(b_) -> advance_commit(b_)
        :: else
        fi;
        /* Forget what can have no further effect, so that equivalent states are equal. */
        for (i : 0 .. WITNESS) {
            A(b_).passed[i] = (LEADS(b_) && A(b_).passed[i] > B(b_).commit -> A(b_).passed[i] : 0)
        }
        A(b_).read_floor = (LEADS(b_) && A(b_).read_floor > B(b_).commit -> A(b_).read_floor : 0);
        A(b_).by_transfer = A(b_).by_transfer && (B(b_).status == CANDIDATE || GOAL == read_after_transfer);
        is_recorded = is_recorded && !(MUTATED(forgets_grants_at_step_down) && grantor == b_ && !LEADS(b_));
        if
        :: notice_ballot == b_ && SUBSET(notice_entries, OWN(b_, committed)) ->
            notice_ballot = 0; notice_entries = 0; notice_names_reader = false
        :: else
        fi;
        /* The leader's own leased read sees every committed entry. Other mutants must cause a stale local read. */
        stale_read = LEADS(b_) && LIVE(b_) && B(b_).commit && !A(b_).transferring &&
            !SUBSET(committed, BEFORE(b_, B(b_).entries) | ENTRIES(b_, B(b_).commit | A(b_).read_floor));
        assert(!stale_read || (MUTANT && !MUTATED(early_commit_without_notice)))
    }
    for (b_ : 1 .. BALLOTS) { check_later_leaders(b_) }
    check_local_read();

#define IS_SERVED (phase == HELD && read_index == needed && disk[reader] == committed)
    REACH(local_read, IS_SERVED && needed > grant_index);
    REACH(read_of_early_commit, IS_SERVED && needed > grant_index && A(grantor).read_floor);
    REACH(read_after_failover, IS_SERVED && B(grantor).owner != 0 && !A(1).transferring);
    REACH(read_after_transfer, IS_SERVED && A(grantor).by_transfer);
    REACH(read_after_change, IS_SERVED && (committed & final_entries));
    REACH(ack_withheld, IS_WITHHOLDING);
    REACH(commit_after_expiry, expired_while_withholding && B(1).commit > B(1).flushed[reader])
}

/* The steps of member n for ballot b. */
proctype member(byte b, n) {
    do
    :: atomic {
        if
        :: d_step {  /* A sole voter asks for no vote, so its promise does not hold it back. */
            CAN_CAMPAIGN(b, n) && (!HAS(promisers, n) || VOTERS(disk[n]) == BIT(n)) ->
            campaign(b, n);
            B(b).votes = WITH_WITNESS(B(b).votes)
        }
        :: d_step {
            CAN_CAMPAIGN(b, n) && A(vote[n]).transferring && B(vote[n]).owner != n ->
            printf("member %d is the target of the transfer\n", n);
            campaign(b, n);
            A(b).by_transfer = true
        }
        :: d_step { CAN_VOTE(b, n) && (!HAS(promisers, n) || A(b).by_transfer) -> grant_vote(b, n) }
        :: d_step { CAN_REPLICATE(b, n) -> replicate(b, n) }
        :: d_step {  /* L4. In the mutant, the first acknowledgement passes while the leader has not flushed. */
            LEADS(b) && n != B(b).owner && B(b).flushed[n] >= NEXT_ACK(b, n) && (!WITHHELD(b, n) ||
                MUTATED(withholds_last_ack_only) && B(b).flushed[B(b).owner] < NEXT_ACK(b, n)) ->
            printf("ballot %d receives an acknowledgement of member %d\n", b, n);
            A(b).passed[n] = NEXT_ACK(b, n)
        }
        :: d_step {
            notice_ballot == b && vote[n] == b && n != B(b).owner && !JOINT(disk[n]) &&
            B(b).flushed[B(b).owner] >= notice_entries -> commit_early(b, n)
        }
        fi;
        d_step { settle() }
    }
    od
}

/* The steps of the leader of ballot b. */
proctype leader(byte b) {
    do
    :: atomic {
        if
        :: d_step { CAN_WRITE(b) && !A(b).transferring -> append_write(b) }
        :: d_step {  /* L7. openraft leaves a joint membership without asking. */
            CAN_CHANGE(b) && !A(b).transferring &&
            (!LIVE(b) || JOINT(B(b).entries) || MUTATED(changes_during_grant)) -> append_membership(b)
        }
        :: d_step {  /* L7 */
            TRANSFER && b < BALLOTS && LEADS(b) && !A(b).transferring &&
            (!LIVE(b) || MUTATED(transfers_during_grant)) ->
            printf("ballot %d starts a leadership transfer\n", b);
            A(b).transferring = true
        }
        :: d_step {
            !phase && CAN_GRANT(b) ->
            MEMBERS_WHERE(choices, vote[i] <= b && HAS(VOTERS(B(b).entries), i))
        };
            choose_subset();
            d_step { begin_grant(b) }
        :: d_step { phase == RECORDED && grantor == b && LEADS(b) -> send_grant(b) }
        :: d_step {  /* L4 */
            HAS(OLD, WITNESS) && LEADS(b) && FLUSHED(b, WITNESS) >= NEXT_ACK(b, WITNESS) &&
            (!WITHHELD(b, WITNESS) || MUTATED(witness_ack_not_withheld)) ->
            printf("ballot %d receives an acknowledgement of the witness\n", b);
            A(b).passed[WITNESS] = NEXT_ACK(b, WITNESS)
        }
        :: d_step {  /* L5: a notice for any of the leader's uncommitted entries. */
            EARLY && OWN(b, B(b).entries & ~committed) ->
            choices = OWN(b, B(b).entries & ~committed)
        };
            choose_subset();
            d_step {
                notice_ballot = b; notice_entries = 2 * LOWEST(chosen) - 1; notice_names_reader = LIVE(b);
                printf("ballot %d prepares a flush notice; names the reader: %d\n", b, notice_names_reader);
                chosen = 0
            }
        :: d_step {  /* L8 */
            revoked_by == b ->
            printf("ballot %d receives the response to its revocation\n", b);
            is_recorded = is_recorded && !(grantor == b && (!granted_since || MUTATED(late_revocation_response)));
            REACH(revocation, phase == DISCARDED && LEADS(b));
            revoked_by = 0; granted_since = false
        }

        /* Only mutants take the remaining steps. */
        :: d_step {
            phase == CHECKED && grantor == b && LEADS(b) ->
            printf("ballot %d records the grant\n", b);
            phase = RECORDED; is_recorded = true
        }
        :: d_step {
            MUTATED(readers_named_before_append) && CAN_WRITE(b) ->
            printf("ballot %d names the readers for its next entry\n", b);
            notice_ballot = b; notice_entries = 2 * OWN(b, B(b).entries) + 1; notice_names_reader = LIVE(b)
        }
        :: d_step {
            LEADS(b) && LIVE(b) && phase >= SENT && (MUTATED(drops_slow_reader) && disk[reader] != B(b).entries ||
                MUTATED(leader_resumes_after_restart) && disk[B(b).owner] == B(b).entries) ->
            printf("ballot %d forgets the grant\n", b);
            is_recorded = false
        }
        fi;
        d_step { settle() }
    }
    od
}

proctype grant() {
    do
    :: atomic {
        if
        :: d_step { phase == SENT -> printf("the reader receives the grant\n"); phase = HELD }
        :: d_step {  /* The worst case of L3: the leader's record and the promises expire with the reader's grant. */
            phase ->
            printf("the grant expires\n");
            expired_index = (MUTATED(checks_another_grant) && phase == HELD -> grant_index : expired_index);
            expired_while_withholding = GOAL == commit_after_expiry && IS_WITHHOLDING;
            end_grant()
        }
        :: d_step {  /* L8 */
            REVOKE && is_recorded && !revoked_by ->
            printf("the reader receives a revocation\n");
            revoked_by = grantor;
            if
            :: MUTATED(accepts_grant_after_revocation) && phase != HELD
            :: else -> phase = DISCARDED; grant_index = 0
            fi
        }
        fi;
        d_step { settle() }
    }
    od
}

init {
    byte b, n;
    atomic {
        d_step { start_cluster() };
        select (reader : 0 .. MEMBERS - 1);
        HAS(READERS, reader);
        for (b : 1 .. BALLOTS) {
            for (n : 0 .. MEMBERS - 1) { run member(b, n) }
            run leader(b)
        }
        run grant()
    }
}
