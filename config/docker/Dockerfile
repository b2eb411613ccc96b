# Nodes and workers in one image. In the folder of the checkout:
#
#     docker build -f config/docker/Dockerfile -t quorate .
#     docker run quorate node --help
#
# `quorate` may be process 1: it reaps orphans and passes signals on. `docker stop` ends it well within its 10 s.

FROM python:3.13-slim

COPY pyproject.toml README.md /src/
COPY quorate /src/quorate
COPY quorate-stubs /src/quorate-stubs
COPY cluster /src/cluster
RUN pip install --no-cache-dir "/src[secrets,oidc]" \
 && rm -r /src \
 && useradd --create-home --uid 10001 quorate \
 && install -d -o quorate /data

USER 10001
WORKDIR /home/quorate
ENV QUORATE_DATA=/data
VOLUME /data
EXPOSE 7001 8000

ENTRYPOINT ["quorate"]
CMD ["node"]
