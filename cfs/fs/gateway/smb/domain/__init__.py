"""Membership of an Active Directory domain. All gateways share one machine account.

settings   the lines of smb.conf for a member, and for a share's allow lists
enrolment  creates and deletes the machine account, on the administrator's machine
winbind    runs Samba's domain client on a gateway, and watches the controllers
"""
