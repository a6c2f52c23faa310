/*
 * Rule L3 of README.md, with drifting clocks.
 *
 * Checks the order that local_reads.pml assumes: a grant expires at the reader no later than at the leader, and there
 * no later than the voter's promise. Times are in milliseconds. In each tick, a clock advances by 50 or by 55.
 */
#include "switches.pml"

/* Mutants. */
mtype = {
    reader_has_no_margin, counts_from_response, reader_clock_stops, grants_whole_lease,
    promise_length_not_persisted, promise_shortened
};
/* Goals. */
mtype = { grant_on_long_promise };

#define PROMISE 700
#define LONG_PROMISE 1050
#define WITH_MARGIN(time) ((time) * 6 / 7)
#define COUNT_DOWN(left, rate) left = (left > rate -> left - rate : 0)

#define REQUESTED 1
#define ANSWERED 2
#define RECEIVED 3
byte promise_phase, grant_phase;
byte voter_rate, leader_rate, reader_rate;
short promise_length, promise_left;  /* at the voter */
short lease_left, record_left;       /* at the leader */
short request_age, grant_left;       /* at the reader */

hidden byte expires_too_late;

inline choose_rate(rate) {
    if
    :: rate = 50
    :: rate = 55
    fi
}

inline tick(reader_time) {
    printf("tick\n");
    COUNT_DOWN(promise_left, voter_rate);
    COUNT_DOWN(lease_left, leader_rate);
    COUNT_DOWN(record_left, leader_rate);
    if
    :: MUTATED(counts_from_response) && grant_phase != RECEIVED
    :: else ->
        request_age = (grant_phase == REQUESTED && request_age < LONG_PROMISE -> request_age + reader_time : request_age);
        COUNT_DOWN(grant_left, reader_time)
    fi
}

init {
    choose_rate(voter_rate); choose_rate(leader_rate); choose_rate(reader_rate);
    if
    :: promise_length = PROMISE
    :: promise_length = LONG_PROMISE
    fi;
    do
    :: atomic {
        if
        :: tick(reader_rate)
        :: MUTATED(reader_clock_stops) -> printf("the reader is suspended\n"); tick(0)
        :: !promise_phase ->
            printf("the leader requests a promise\n");
            promise_phase = REQUESTED; lease_left = WITH_MARGIN(promise_length)
        :: promise_phase == REQUESTED ->
            printf("the voter promises %d ms\n", promise_length);
            promise_phase = ANSWERED; promise_left = promise_length
        :: promise_phase == ANSWERED ->
            printf("the voter restarts\n");
            promise_left = (MUTATED(promise_length_not_persisted) -> PROMISE : promise_length)
        :: promise_phase == ANSWERED && (promise_left < PROMISE || MUTATED(promise_shortened)) ->
            printf("the voter makes a short promise\n");
            promise_left = PROMISE
        :: !grant_phase -> printf("the reader requests a grant\n"); grant_phase = REQUESTED
        :: grant_phase == REQUESTED && promise_phase == ANSWERED && lease_left ->
            record_left = (MUTATED(grants_whole_lease) -> WITH_MARGIN(promise_length) : lease_left);
            printf("the leader grants %d ms\n", record_left);
            grant_left = (MUTATED(reader_has_no_margin) -> record_left : WITH_MARGIN(record_left));
            COUNT_DOWN(grant_left, request_age);
            grant_phase = ANSWERED; request_age = 0; lease_left = 0
        :: grant_phase == ANSWERED -> printf("the reader receives the grant\n"); grant_phase = RECEIVED
        fi;
        expires_too_late = (grant_phase == RECEIVED && grant_left && !record_left) || (record_left && !promise_left);
        assert(!expires_too_late);
        REACH(grant_on_long_promise, grant_phase == RECEIVED && grant_left > PROMISE)
    }
    od
}
