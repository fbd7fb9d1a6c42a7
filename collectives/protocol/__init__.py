"""What ranks say to each other in an exchange. This is plain data, and nothing here communicates.

``plan``         which tensors a rank sends and receives in an operation
``messages``     groups the tensors of a call by peer, and small ones into buckets
``envelope``     the message with which two ranks begin every exchange
``description``  what the ranks must agree on
``diagnosis``    says in the user's terms why two exchanges do not match
"""
