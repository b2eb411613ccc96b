from quorate.contrib.django import *
