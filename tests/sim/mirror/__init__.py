"""Simulates the metadata of one machine: its log, state, mirror and restore, on failing disks.

machine  the disks, and a node that uses the product's log and mirror
oracle   reads the disks by another route than the product, to see which histories they hold
story    draws faults and activities, and checks that no acknowledged state is given up
bugs     deliberate bugs that the stories must find
"""
