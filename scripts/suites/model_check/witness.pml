/*
 * A bucket as the witness. W1 to W11 are the rules in README.md.
 *
 * Bounds, in addition to those of raft.pml:
 *   LEASES   1 adds a read lease
 *   AWAY     members that take no step before the last election, as a bit set
 *   R_SITE   1 makes R the leader's site; the sites are members 0 and 1, 2 and 3, 4 and 5
 *   R_ANY    1 also allows an R that lacks the leader, or is no quorum with the witness
 *   EARLY_VOTE  1 also lets a member write its vote before it campaigns
 *   FLOORS   1 lets a leader raise the floor outside a release
 *   FENCE    members that a recovery takes away before it fences the witness, as a bit set
 */
#define ACKNOWLEDGED(b, n) B(b).flushed[n]
#include "raft.pml"

/* Mutants. */
mtype = {
    unconditional_write, objects_deleted, empty_series_votes, ignores_later_vote, compares_terms,
    read_settles_write, retries_abandoned_write, counts_before_response, inherits_engagement,
    engages_before_flush, counts_while_changing_r, acks_without_all_of_r, acks_before_own_flush,
    confirms_without_r, promises_without_r, votes_outside_r, vote_clears_r, reuses_witness_vote,
    rejoined_member_in_r, asks_during_promise, no_floor, counts_while_releasing, releases_at_old_entry,
    releases_during_promise, changes_r_during_promise, fence_keeps_vote, fence_only_votes, floor_beyond_r,
    any_voter_suffices, pre_vote_suffices, earlier_ballot_suffices, earlier_r_suffices, promiser_suffices
};
/* Goals. */
mtype = {
    witness_commit, failover, two_leaders_in_a_term, late_engagement, release_by_successor, change_of_r,
    replacement, release_after_replacement, crash_loses_entries, witness_lease, early_vote,
    commit_before_fence_is_read, fence_deposes_leader, floor_raised_while_engaged, elected_outside_r
};

typedef Record { int floor_log; byte ballot; byte r };  /* r is 0 if the witness is not engaged */
Record newest;    /* the object with the highest number */
Record pending;   /* the write in flight that will create the next object */
Record previous;  /* the object before the newest; only mutants use it */
#define COPY(to, from) to.floor_log = from.floor_log; to.ballot = from.ballot; to.r = from.r

#define VOTE 1
#define ENGAGE 2
#define RELEASE 3
#define VOTE_AHEAD 4
byte pending_kind;

/* For a ballot whose vote was sent before its campaign: its member as a bit set, and the record once it is stored. */
byte ahead_by[BALLOTS + 1];
Record ahead[BALLOTS + 1];

/* W7. For a candidate that has the witness's response: it counts the response once one of these members votes for it. */
byte awaited[BALLOTS + 1];

/* The memory of each leader's network adapter. */
byte counted_r[BALLOTS + 1];   /* the R for which it answers as the witness */
byte stopped_at[BALLOTS + 1];  /* its own entries when it last stopped doing so */

/* One lease, with the grants that rest on it. It outlives its leader. */
byte lease_ballot, promisers;
#define WITNESS_PROMISED(b) (lease_ballot == b && HAS(promisers, WITNESS))

/*
 * W10. The fence's vote is just below ballot `fence_ballot`. `unaware` has the ballots that counted the witness when it
 * was fenced, and have not stopped since. The members have no rule for a fence, so this covers older versions too.
 */
#define NO_MEMBER 128
#define NO_LOG (1 << 30)
byte fence_ballot, unaware;
int committed_at_fence;
#define IS_GONE(n) (fence_ballot && HAS(FENCE, n))

/* Only mutants use these. */
int abandoned_floor;
byte once_granted;
byte stale_candidate, stale_voters;  /* a member, and the members that granted its pre-vote or an earlier ballot */

hidden int b_, n_;
hidden byte stale_read, fence_broken, false_rollback;

/* Ballots stand for any leader ids. Where terms matter, all but the first are in term 2, and ordered by member. */
#define ONE_TERM (MUTATED(compares_terms) || GOAL == two_leaders_in_a_term)
#define FITS_TERM(b, n) (!ONE_TERM || (vote[n] == 1 && n == b - 2))

/* W2 */
#define CAN_SEND(b) (!pending_kind && \
    (newest.ballot <= b || MUTATED(ignores_later_vote) || (MUTATED(compares_terms) && b > 1)))

/*
 * W7. `voters` have voted for candidate n, and include n. So its own vote suffices if it is in R, or if R is empty.
 * One mutant takes the new member for the member that it replaces.
 */
#define AWAITED(record) (record.r -> record.r : DATA)
#define WITNESS_COUNTS(n, voters, members) (((voters) & (members)) || MUTATED(votes_outside_r) \
    || (MUTATED(any_voter_suffices) && (voters) != BIT(n)) \
    || (MUTATED(promiser_suffices) && SUBSET(committed, disk[n]) && (promisers & (members))) \
    || (n == stale_candidate && (stale_voters & (members))) \
    || (MUTATED(earlier_r_suffices) && !HAS(previous.r, n) && ((voters) & previous.r)) \
    || (MUTATED(rejoined_member_in_r) && HAS(voters, MEMBERS - 1) && ((members) & OLD & ~NEW)))

#define VALID_R(b, r) (R_ANY || (QUORUM(r | BIT(WITNESS), B(b).entries) \
    && SUBSET(BIT(B(b).owner) & VOTERS(B(b).entries), r)))

/* W7 */
inline count_witness_vote(b) {
    if
    :: awaited[b] && vote[B(b).owner] == b && WITNESS_COUNTS(B(b).owner, B(b).votes, awaited[b]) ->
        printf("ballot %d counts the witness's vote\n", b);
        /* For the goal, `set` becomes the only other voter, if its log is shorter and the witness decides the election. */
        MEMBERS_WHERE(set, GOAL && B(b).votes == (BIT(B(b).owner) | BIT(i)) && disk[i] < B(b).entries &&
            !QUORUM(B(b).votes, B(b).entries) && QUORUM(B(b).votes | BIT(WITNESS), B(b).entries));
        REACH(elected_outside_r, set && !HAS(awaited[b], B(b).owner));
        B(b).votes = B(b).votes | BIT(WITNESS);
        awaited[b] = 0
    :: else
    fi
}

/* W5 */
inline acknowledge_as_witness(b) {
    prefix = (counted_r[b] -> OWN(b, B(b).entries) : 0);
    for (i : 0 .. MEMBERS - 1) {
        if
        :: HAS(counted_r[b], i) &&
            !(i == B(b).owner -> MUTATED(acks_before_own_flush) : MUTATED(acks_without_all_of_r)) ->
            prefix = prefix & B(b).flushed[i]
        :: else
        fi
    }
    /* openraft keeps an acknowledgement after the adapter has stopped answering. */
    B(b).flushed[WITNESS] = B(b).flushed[WITNESS] | prefix
}

/* W6: if a leader can confirm a read or has a lease, no later leader is elected. */
inline check_reads(b) {
    MEMBERS_WHERE(set, vote[i] <= b);
    set = set | (counted_r[b] && (SUBSET(counted_r[b], set) || MUTATED(confirms_without_r)) -> BIT(WITNESS) : 0);
    for (i : b + 1 .. BALLOTS) {
        stale_read = B(i).status == ELECTED &&
            (lease_ballot == b || (LEADS(b) && B(b).commit && QUORUM(set, B(b).entries)));
        assert(!stale_read)
    }
    skip
}

/* One more election, above every ballot: a member that could win it has every committed entry, and breaks no lease. */
inline check_next_election(n) {
    if
    :: (lease_ballot || !SUBSET(committed, disk[n])) && HAS(VOTERS(disk[n]), n) &&
        (!HAS(promisers, n) || MUTATED(asks_during_promise)) ->
        MEMBERS_WHERE(set, disk[n] >= disk[i] && !HAS(promisers, i));
        /* W7. A member of R may vote here even if the candidate's membership lacks it. */
        set = set | BIT(n);
        set = set | ((disk[n] >= newest.floor_log && WITNESS_COUNTS(n, set, AWAITED(newest))) || HAS(once_granted, n)
            -> BIT(WITNESS) : 0);
        if
        :: QUORUM(set, disk[n]) ->
            printf("member %d can win with the set %d\n", n, set);
            stale_read = lease_ballot;
            assert(!stale_read);
            entry_lost = true;
            assert(!entry_lost)
        :: else
        fi
    :: else
    fi
}

/* W10: no leader begins to count a fenced witness. */
inline check_fence(b) {
    unaware = (counted_r[b] -> unaware : unaware & ~BIT(b));
    fence_broken = fence_ballot && counted_r[b] && !HAS(unaware, b);
    assert(!fence_broken)
}

/* W11: a member of R whose log ends below the floor has lost flushed entries. */
inline check_floor(n) {
    false_rollback = FLOORS && HAS(newest.r, n) && disk[n] < newest.floor_log;
    assert(!false_rollback);
    /* So have the data voters that would elect a member below the floor. */
    MEMBERS_WHERE(set, disk[n] >= disk[i]);
    false_rollback = FLOORS && disk[n] < newest.floor_log && HAS(VOTERS(disk[n]), n) && QUORUM(set, disk[n]);
    assert(!false_rollback)
}

/* Ends each step: the leaders act on the responses, and the properties are checked. */
inline settle() {
    for (b_ : 1 .. BALLOTS) {
        count_witness_vote(b_);
        count_votes(b_);
        awaited[b_] = (B(b_).status == CANDIDATE -> awaited[b_] : 0);
        if
        :: LEADS(b_) -> acknowledge_as_witness(b_)
        :: else -> counted_r[b_] = 0; stopped_at[b_] = 0
        fi;
        advance_commit(b_);
        /* Forget acknowledgements that can have no further effect, so that equivalent states are equal. */
        for (i : 0 .. WITNESS) {
            if
            :: B(b_).flushed[i] <= B(b_).commit && (i == WITNESS || !LEADS(b_)) -> B(b_).flushed[i] = 0
            :: else
            fi
        }
    }
    for (b_ : 1 .. BALLOTS) { check_later_leaders(b_); check_reads(b_); check_fence(b_) }
    for (n_ : 0 .. MEMBERS - 1) { check_next_election(n_); check_floor(n_) }

    /* `set` becomes the members that have seen nothing since the start. */
    MEMBERS_WHERE(set, GOAL && vote[i] == 1 && disk[i] == 1);
    REACH(witness_commit, committed > 1 && !QUORUM(DATA & ~set, 1));
    REACH(failover, B(BALLOTS).commit && HAS(set, 0) && !QUORUM(DATA & ~set, 1));
    REACH(replacement, (committed & final_entries) && SUBSET(OLD & ~NEW, set) && !QUORUM(DATA & ~set, 1));
    REACH(release_after_replacement, (newest.floor_log & final_entries) && SUBSET(OLD & ~NEW, set));
    REACH(crash_loses_entries, B(BALLOTS).commit && B(BALLOTS).owner == 0 && !SUBSET(B(1).entries, disk[0]));
#if BALLOTS > 2
    REACH(two_leaders_in_a_term, LEADS(2) && LEADS(3));
#endif
    REACH(commit_before_fence_is_read, unaware && committed != committed_at_fence);
    REACH(witness_lease, HAS(promisers, WITNESS))
}

/* W1: a write starts from the newest object, and keeps the fields that it does not set. */
inline send(b, kind) {
    COPY(pending, newest);
    pending.ballot = b;
    pending_kind = kind
}

inline engage(b) {
    if
    :: chosen && VALID_R(b, chosen) ->
        printf("ballot %d sends an engagement of the set %d\n", b, chosen);
        send(b, ENGAGE);
        pending.r = chosen;
        prefix = BEFORE(b, B(b).entries) | ENTRIES(b, stopped_at[b] | 1);
        pending.floor_log = (FLOORS && prefix > pending.floor_log -> prefix : pending.floor_log);
        counted_r[b] = (MUTATED(counts_before_response) -> chosen : counted_r[b])
    :: else
    fi;
    chosen = 0
}

inline release(b) {
    printf("ballot %d sends a release\n", b);
    send(b, RELEASE);
    pending.r = 0;
    /* The lowest floor that W8 allows. */
    prefix = BEFORE(b, B(b).entries) | ENTRIES(b, (MUTATED(releases_at_old_entry) -> 1 : 2 * stopped_at[b] + 1));
    pending.floor_log = (MUTATED(no_floor) || prefix < newest.floor_log -> newest.floor_log : prefix)
}

/* W11 */
inline raise_floor(b) {
    printf("ballot %d sends a higher floor\n", b);
    send(b, VOTE);
    prefix = (MUTATED(floor_beyond_r) -> OWN(b, B(b).entries) : B(b).commit);
    for (i : 0 .. MEMBERS - 1) {
        prefix = (HAS(counted_r[b], i) && !MUTATED(floor_beyond_r) -> prefix & B(b).flushed[i] : prefix)
    }
    prefix = BEFORE(b, B(b).entries) | ENTRIES(b, prefix);
    REACH(floor_raised_while_engaged, counted_r[b] && prefix > pending.floor_log);
    pending.floor_log = (prefix > pending.floor_log -> prefix : pending.floor_log)
}

/* W10. The fence takes the next number, so the write in flight fails. */
inline fence() {
    printf("a recovery fences the witness\n");
    for (i : 1 .. BALLOTS) {
        fence_ballot = (B(i).status != UNUSED || ahead_by[i] -> i + 1 : fence_ballot);
        unaware = unaware | (counted_r[i] -> BIT(i) : 0)
    }
    committed_at_fence = (GOAL -> committed : 0);
    newest.ballot = (MUTATED(fence_keeps_vote) -> newest.ballot : fence_ballot);
    newest.r = (MUTATED(fence_only_votes) -> newest.r : NO_MEMBER);
    newest.floor_log = (MUTATED(fence_only_votes) -> newest.floor_log : NO_LOG);
    pending_kind = 0; pending.floor_log = 0; pending.ballot = 0; pending.r = 0
}

inline take_lease(b) {
    set = chosen | (counted_r[b] && (SUBSET(counted_r[b], chosen) || MUTATED(promises_without_r)) -> BIT(WITNESS) : 0);
    if
    :: QUORUM(set, B(b).entries) ->
        printf("ballot %d has promises from the set %d\n", b, set);
        lease_ballot = b; promisers = set
    :: else
    fi;
    chosen = 0
}

inline create_object(responds) {
    printf("the write of ballot %d lands; response: %d\n", pending.ballot, responds);
    REACH(late_engagement, pending_kind == ENGAGE && pending.ballot < BALLOTS && B(BALLOTS).commit);
    REACH(change_of_r, pending_kind == ENGAGE && newest.ballot == pending.ballot && newest.r && newest.r != pending.r);
    REACH(release_by_successor, pending_kind == RELEASE && newest.ballot < pending.ballot);
    if
    :: MUTATED(unconditional_write) || MUTATED(objects_deleted) || MUTATED(earlier_r_suffices) -> COPY(previous, newest)
    :: else
    fi;
    COPY(newest, pending);
    if
    :: responds && pending_kind == VOTE && B(pending.ballot).status == CANDIDATE ->
        awaited[pending.ballot] = AWAITED(pending);
        once_granted = (MUTATED(reuses_witness_vote) -> BIT(B(pending.ballot).owner) & AWAITED(pending) : 0)
    :: responds && pending_kind == VOTE_AHEAD && B(pending.ballot).status == UNUSED -> COPY(ahead[pending.ballot], pending)
    :: responds && pending_kind == ENGAGE -> counted_r[pending.ballot] = pending.r  /* W3 */
    :: pending_kind == RELEASE && MUTATED(retries_abandoned_write) && !responds -> abandoned_floor = pending.floor_log
    :: else
    fi;
    pending_kind = 0; pending.floor_log = 0; pending.ballot = 0; pending.r = 0
}

/* The steps of member n for ballot b. */
proctype member(byte b, n) {
    do
    :: atomic {
        if
        :: d_step {
            !IS_GONE(n) &&
            CAN_CAMPAIGN(b, n) && !HAS(promisers, n) && FITS_TERM(b, n) && SUBSET(ahead_by[b], BIT(n)) ->
            campaign(b, n);
            if
            :: ahead[b].ballot && disk[n] >= ahead[b].floor_log ->
                awaited[b] = AWAITED(ahead[b]);
                REACH(early_vote, HAS(ahead[b].r, n) && committed > 1)
            :: else
            fi;
            ahead_by[b] = 0; ahead[b].floor_log = 0; ahead[b].ballot = 0; ahead[b].r = 0
        }
        :: d_step {  /* W7 */
            EARLY_VOTE && CAN_CAMPAIGN(b, n) && !ahead_by[b] && CAN_SEND(b) && HAS(VOTERS(disk[n]), WITNESS) &&
            disk[n] >= newest.floor_log ->
            printf("member %d sends a vote for ballot %d before it campaigns\n", n, b);
            ahead_by[b] = BIT(n);
            send(b, VOTE_AHEAD)
        }
        :: d_step {
            !IS_GONE(n) && CAN_VOTE(b, n) && !HAS(promisers, n) ->
            grant_vote(b, n);
            if
            :: MUTATED(earlier_ballot_suffices) -> stale_candidate = B(b).owner; stale_voters = BIT(n)
            :: else
            fi
        }
        :: d_step { !IS_GONE(n) && CAN_REPLICATE(b, n) -> replicate(b, n) }
        :: d_step {
            MUTATED(pre_vote_suffices) && CAN_CAMPAIGN(b, n) && !stale_voters ->
            stale_candidate = n;
            MEMBERS_WHERE(stale_voters, i != n && vote[i] < b && disk[n] >= disk[i] && !HAS(promisers, i));
            printf("member %d has pre-votes from the set %d\n", n, stale_voters)
        }
        fi;
        d_step { settle() }
    }
    od
}

/* The steps of the candidate or leader of ballot b. */
proctype leader(byte b) {
    do
    :: atomic {
        if
        :: d_step { CAN_WRITE(b) -> append_write(b) }
        :: d_step { CAN_CHANGE(b) && lease_ballot != b -> append_membership(b) }
        :: d_step {  /* W7 */
            B(b).status == CANDIDATE && CAN_SEND(b) && HAS(VOTERS(B(b).entries) & ~B(b).votes, WITNESS) &&
            !awaited[b] && B(b).entries >= newest.floor_log ->
            printf("ballot %d sends a request for the witness's vote\n", b);
            send(b, VOTE);
            pending.r = (MUTATED(vote_clears_r) -> 0 : pending.r)
        }
        :: d_step {  /* W9 */
            LEADS(b) && CAN_SEND(b) && newest.ballot < b ->
            printf("ballot %d sends its vote\n", b);
            send(b, VOTE)
        }
        :: d_step { FLOORS && LEADS(b) && CAN_SEND(b) && B(b).commit && newest.r == counted_r[b] -> raise_floor(b) }
        :: d_step {  /* A leader that reads a later vote steps down. It can't write again (W2). */
            fence_ballot && counted_r[b] && newest.ballot > b ->
            printf("ballot %d reads the fence\n", b);
            REACH(fence_deposes_leader, true);
            counted_r[b] = 0; stopped_at[b] = OWN(b, B(b).entries)
        }
        :: d_step {  /* The first step of W4 and W8. */
            counted_r[b] ->
            printf("ballot %d stops counting the witness\n", b);
            counted_r[b] = 0; stopped_at[b] = OWN(b, B(b).entries)
        }
        :: d_step {  /* W4 */
            LEADS(b) && CAN_SEND(b) && HAS(VOTERS(B(b).entries), WITNESS) &&
            (!counted_r[b] || MUTATED(counts_while_changing_r)) &&
            (!WITNESS_PROMISED(b) || MUTATED(changes_r_during_promise)) ->
            prefix = (counted_r[b] -> OWN(b, B(b).entries) : stopped_at[b] | 1);
            prefix = prefix | (FLOORS -> OWN(b, newest.floor_log) : 0);  /* W11 */
            MEMBERS_WHERE(choices, B(b).flushed[i] >= prefix || MUTATED(engages_before_flush));
            choices = choices & VOTERS(B(b).entries) & (R_SITE -> 3 << (B(b).owner & 6) : DATA)
        };
            choose_subset();
            d_step { engage(b) }
        :: d_step {  /* W8. The witness has acknowledged no entry after stopped_at. */
            LEADS(b) && CAN_SEND(b) && newest.r && !counted_r[b] &&
            (B(b).commit > stopped_at[b] || (MUTATED(releases_at_old_entry) && B(b).commit)) &&
            (!WITNESS_PROMISED(b) || MUTATED(releases_during_promise)) -> release(b)
        }
        :: d_step {  /* W6, and the conditions of ADR 23. */
            LEASES && !lease_ballot && LEADS(b) && B(b).commit && !JOINT(B(b).entries) &&
            HAS(VOTERS(B(b).entries), B(b).owner) ->
            MEMBERS_WHERE(choices, vote[i] <= b)
        };
            choose_subset();
            d_step { take_lease(b) }

        /* Only mutants take the remaining steps. */
        :: d_step {
            LEADS(b) && !counted_r[b] && newest.r && (MUTATED(inherits_engagement) && newest.ballot < b ||
                MUTATED(read_settles_write) && newest.ballot == b && pending.ballot == b) ->
            printf("ballot %d reads an engagement, and counts it\n", b);
            counted_r[b] = newest.r
        }
        :: d_step {
            MUTATED(counts_while_releasing) && CAN_SEND(b) && counted_r[b] && newest.r &&
            B(b).commit > stopped_at[b] && disk[0] == B(b).entries && disk[1] == disk[0] -> release(b)
        }
        :: d_step {
            MUTATED(retries_abandoned_write) && LEADS(b) && CAN_SEND(b) && OWN(b, abandoned_floor) ->
            printf("ballot %d retries its earlier release with a new number\n", b);
            send(b, RELEASE);
            pending.r = 0
        }
        :: d_step {
            (MUTATED(unconditional_write) || MUTATED(objects_deleted)) && LEADS(b) && !counted_r[b] && !pending_kind &&
            previous.ballot <= b && newest.ballot > b && disk[B(b).owner] == B(b).entries ->
            printf("ballot %d engages with a number that was already used\n", b);
            counted_r[b] = BIT(B(b).owner);
            if
            :: MUTATED(unconditional_write) -> COPY(newest, previous); newest.ballot = b; newest.r = counted_r[b]
            :: else
            fi
        }
        fi;
        d_step { settle() }
    }
    od
}

proctype bucket() {
    do
    :: atomic {
        if
        :: d_step { pending_kind -> create_object(true) }
        :: d_step { pending_kind -> create_object(false) }
        :: d_step { FENCE && !fence_ballot -> fence() }
        :: d_step {
            MUTATED(empty_series_votes) && !pending_kind ->
            printf("the series is lost, and starts again\n");
            newest.floor_log = 0; newest.ballot = 0; newest.r = 0
        }
        fi;
        d_step { settle() }
    }
    od
}

init {
    byte b, n;
    atomic {
        d_step { start_cluster(); newest.ballot = HAS(OLD, WITNESS) };
        for (b : 1 .. BALLOTS) {
            for (n : 0 .. MEMBERS - 1) {
                if
                :: HAS(AWAY, n)
                :: else -> run member(b, n)
                fi
            }
            run leader(b)
        }
        run bucket()
    }
}
