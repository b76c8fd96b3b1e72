"""How the cluster is.

detector    decides who is down, back, or out
status      puts the cluster's condition in words and figures, from:
conditions    what can be wrong, each in one sentence
kinds         what sentences of one kind have in common: alerts are made of that
survival      how many further losses is survived now
lag           which metadata replicas fall behind
skew          whose clock is wrong
exposure      the state of replication
"""
