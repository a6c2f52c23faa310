/* -DMUTANT=name breaks one rule. -DGOAL=name makes reaching that situation a violation, to get a trace of it. */
#ifndef MUTANT
#define MUTANT 0
#endif
#ifndef GOAL
#define GOAL 0
#endif

hidden byte goal_reached;

#define MUTATED(name) (MUTANT == name)
#define REACH(name, condition) goal_reached = (GOAL == name && (condition)); assert(!goal_reached)
