# Someone who searches the manual wants a guide before the reasons for a design.
search:
  boost: 0.1
