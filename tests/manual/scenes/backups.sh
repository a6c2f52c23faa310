# shellcheck shell=bash disable=SC2034,SC2329 # blocks and stage.sh use them
# backups.md, and the end of tutorial.md.

alone 1
quorate put greeting hello
printed backups 'snapshot save'
output_has 'revision: +1$'

on 2
QUORATE_ENDPOINT=http://n1.example:7480
printed tutorial 'mkdir archive'
on 2
says '^hello$' quorate get greeting

on 1
quorate backup remove main
mkdir bucket
RECIPIENT=$(quorate backup keys generate key.txt | grep -Eo 'age1[a-z0-9]{50,}' | head -n 1)
before() { [[ $* != 'backup remove main' ]] || quorate backup run main --wait; }
printed backups 'backup add'
eventually lacks main quorate backup status
quorate backup verify s3://bucket/prefix --level 4 --identity key.txt
exits_with 2 quorate backup verify s3://bucket/prefix --level 4
